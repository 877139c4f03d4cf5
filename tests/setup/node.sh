#!/bin/sh
# Checks that Node.js is new enough. If there is none, it installs the project's official build into
# /usr/local, because Debian 12's is too old. It never replaces or hides an existing installation.
set -eu
version=26.15.1
checksum=382e7f8a496c242fcfa2063d23d7904cb5b0629a6cb059e26548f047511e41ae
major=${version%%.*}

if command -v node >/dev/null; then
  installed=$(node --version)
  installed=${installed#v}
  if [ "${installed%%.*}" -ge "$major" ]; then exit 0; fi
  echo "error: Node.js $major or newer is needed, but $(command -v node) is $installed" >&2
  echo "hint: put a newer one first on your PATH, or remove this one so that $version is installed" >&2
  exit 1
fi

as_root=""
[ "$(id -u)" = 0 ] || as_root=sudo
echo "installing${as_root:+ with sudo}: Node.js $version, into /usr/local" >&2

name=node-v$version-linux-x64
archive=$(mktemp)
trap 'rm -f "$archive"' EXIT
curl --fail --silent --show-error --location --max-time 900 --output "$archive" \
  "${NODE_MIRROR:-https://nodejs.org/dist}/v$version/$name.tar.xz"
echo "$checksum  $archive" | sha256sum --check --quiet
$as_root tar --extract --xz --file="$archive" --directory=/usr/local --strip-components=1 \
  --no-same-owner --no-overwrite-dir "$name/bin" "$name/lib" "$name/include"
