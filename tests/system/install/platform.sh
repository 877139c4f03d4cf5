#!/bin/sh
# Builds one platform's release files from debug builds, into target/install/PLATFORM.
#
#   tests/system/install/platform.sh BINARIES PLATFORM
set -eu
cd "$(dirname "$0")/../../.."
dist=target/install/$2
rm -rf "$dist"
packaging/debs.sh "$1" "$dist" --compress-type gzip --fast
XZ_OPT=-0 packaging/client/archives.sh "$1" "$dist" "$2" dev
packaging/client/installers.sh "$dist" "$("$1/tow" --version | cut -d' ' -f2)" https://downloads.example/towline
