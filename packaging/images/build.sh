#!/bin/sh
# Builds the OCI archive of a member's or a node's image. The same inputs give the same bytes.
#
#   packaging/images/build.sh control-plane|node BINARIES BASE.tar KERNEL_ARCHIVE OUTPUT.tar
set -eu
here=$(cd "$(dirname "$0")" && pwd)
name=$1 binaries=$2 base=$3 kernel=$4 output=$5
version=$("$binaries/tow" --version | cut -d' ' -f2)
epoch=${SOURCE_DATE_EPOCH:-$(git -C "$here" log -1 --format=%ct)}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/root
umask 022

pack() {
  tar --create --file "$2" --directory "$1" --format=gnu --sort=name --mtime="@$epoch" --owner=0 --group=0 --numeric-owner .
}
program() { install -D --strip "$binaries/$1" "$root/usr/bin/$1"; }

echo "building the image towline-$name" >&2
install -D -m 644 "$here/../../LICENSE" "$root/usr/share/doc/towline/LICENSE"
mkdir -p "$root/etc/towline"
if [ "$name" = node ]; then
  server=node-agent
  for part in node-agent node-helper guest-agent-static; do program "towline-$part"; done
  install "$here/fetch.sh" "$root/usr/bin/towline-fetch"
  install -D -m 644 "$kernel" "$root/usr/share/towline/towline-kernel.tar.zst"
  install -m 644 "$here/../examples/node-helper.toml" "$root/etc/towline/"
  set -- --config.cmd supervise
else
  server=control-plane
  program towline-control-plane
  set -- --config.user 990:990
fi
echo "# Mount a file here, or set its keys with environment variables." >"$root/etc/towline/$server.toml"
pack "$root" "$work/towline.tar"

image=$work/layout:$version
umoci init --layout "$work/layout"
umoci new --image "$image"
created=$(date --utc --date "@$epoch" +%FT%TZ)
umoci raw add-layer --history.created "$created" --history.created_by "Debian" --image "$image" "$base"
umoci raw add-layer --history.created "$created" --history.created_by "Towline" --image "$image" "$work/towline.tar"
umoci config --no-history --image "$image" --created "$created" "$@" \
  --config.entrypoint "towline-$server" --config.entrypoint "--config=/etc/towline/$server.toml" \
  --config.env PATH=/usr/local/bin:/usr/sbin:/usr/bin \
  --config.label "org.opencontainers.image.title=towline-$name" --config.label "org.opencontainers.image.version=$version"
umoci gc --layout "$work/layout"
pack "$work/layout" "$output"
