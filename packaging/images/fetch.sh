#!/bin/sh
# Downloads a program, unless it is there already, and checks its digest. The node's image has this
# script as towline-fetch.
#
#   towline-fetch URL SHA256 PATH
set -eu
url=$1 digest=$2 path=$3
has_digest() { [ -f "$1" ] && [ "$(sha256sum <"$1" | cut -d' ' -f1)" = "$digest" ]; }
if has_digest "$path"; then exit 0; fi
mkdir -p "$(dirname "$path")"
curl --fail --silent --show-error --location --retry 5 --max-time 600 --max-filesize 256M --output "$path.new" --url "$url"
has_digest "$path.new" || { echo "error: the download does not have the SHA-256 $digest: check the URL and the digest" >&2; exit 1; }
chmod 755 "$path.new"
mv "$path.new" "$path"
