#!/bin/sh
# Downloads what the applications in tests/scenarios/applications install, if it is missing, and prints
# the directory that has it. Each tar file there is a layer that lets an image install without a
# network: python.tar has wheels and Debian packages, node.tar npm's cache, and go.tar a compiler.
#
# Needs pip, npm and debian-archive-keyring.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/own-apt.sh"
. "$here/../../packaging/debian-sources.sh"

wheels="flask==3.1.0 gunicorn==23.0.0 fastapi==0.115.6 uvicorn==0.34.0"
modules="express@4.21.2"
debs="jq libjq1 libonig5 libyaml-0-2 make"
go=1.24

dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-applications"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
versions="$wheels $modules $debs $go"
if [ "$(cat "$dir/versions" 2>/dev/null)" = "$versions" ]; then
  echo "$dir"
  exit
fi

echo "downloading the packages of the sample applications" >&2
work=$(mktemp -d "$dir/work.XXXXXX")
trap 'rm -rf "$work"' EXIT
cd "$work"
mkdir -p python/packages python/etc/apt/apt.conf.d node/usr/local/etc go/usr/local go/go/bin debs

own_apt "$work/apt"
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(mirror Debian) $release main" >apt/parts/debian.list
export APT_CONFIG="$work/apt/apt.conf"
apt-get update --quiet=2 >&2

# Python's layer makes pip and apt read only /packages.
# shellcheck disable=SC2086
/usr/bin/python3 -m pip download --quiet --only-binary=:all: --python-version=3.13 --dest python/packages $wheels >&2
printf '[global]\nno-index = true\nfind-links = /packages\n' >python/etc/pip.conf
(
  cd python/packages
  # shellcheck disable=SC2086
  apt-get download --quiet=2 $debs >&2
  for deb in *.deb; do
    dpkg-deb --field "$deb"
    printf 'Filename: ./%s\nSize: %s\nSHA256: %s\n\n' "$deb" "$(wc -c <"$deb")" "$(sha256sum <"$deb" | cut -c1-64)"
  done >Packages
)
echo 'deb [trusted=yes] file:/packages ./' >python/packages/sources.list
printf 'Dir::Etc::sourcelist "/packages/sources.list";\nDir::Etc::sourceparts "-";\n' >python/etc/apt/apt.conf.d/offline

# An installation leaves in npm's cache all that the next one needs.
# shellcheck disable=SC2086
npm install --silent --no-audit --no-fund --prefix installed --cache node/root/.npm $modules >&2
printf 'offline=true\naudit=false\nfund=false\nregistry=%s\n' "$(npm config get registry)" >node/usr/local/etc/npmrc

# Go's layer has the compiled standard library too, which would otherwise take each build a minute.
(cd debs && apt-get download --quiet=2 "golang-$go-go" "golang-$go-src" >&2)
for deb in debs/*.deb; do dpkg-deb --extract "$deb" debs; done
rm -rf "debs/usr/share/go-$go/test" "debs/usr/lib/go-$go/test" "debs/usr/share/go-$go/src/cmd"
cp -RL "debs/usr/lib/go-$go" go/usr/local/go
find go/usr/local/go \( -name testdata -o -name '*_test.go' \) -prune -exec rm -rf {} +
CGO_ENABLED=0 GOROOT="$work/go/usr/local/go" GOCACHE="$work/go/root/.cache/go-build" \
  go/usr/local/go/bin/go build net/http >&2

for layer in python node go; do
  chmod -R a+rX "$layer"
  if [ -d "$layer/root" ]; then chmod 700 "$layer/root"; fi
  tar --create --owner=0 --group=0 --numeric-owner --file="$dir/$layer.tar" --directory="$layer" .
done
echo "$versions" >"$dir/versions"
echo "$dir"
