#!/bin/sh
# Builds `tow` and the Terraform provider for one platform, and packs each into an archive in DIST.
# The archive of `tow` also holds the servers' Debian packages and the kernel archive from DIST, which
# `tow up --host` installs. BINARIES has this machine's `tow`, which writes the man pages and completions.
#
#   packaging/client/archives.sh BINARIES DIST PLATFORM [release|dev]
set -eu
binaries=$(cd "$1" && pwd) dist=$(cd "$2" && pwd) platform=$3 profile=${4:-release}
cd "$(dirname "$0")/../.."
case $platform in
  aarch64-macos) target=aarch64-apple-darwin terraform=darwin_arm64 ;;
  x86_64-macos) target=x86_64-apple-darwin terraform=darwin_amd64 ;;
  aarch64-linux) target=aarch64-unknown-linux-musl terraform=linux_arm64 ;;
  x86_64-linux) target=x86_64-unknown-linux-musl terraform=linux_amd64 ;;
  *) echo "error: unknown platform \`$platform\`: use aarch64 or x86_64, followed by -macos or -linux" >&2; exit 1 ;;
esac
version=$("$binaries/tow" --version | cut -d' ' -f2)
stage=$(mktemp -d)
trap 'rm -rf "$stage"' EXIT
umask 022
pack() { tar --create --auto-compress --sort=name --owner=0 --group=0 --numeric-owner --file "$@"; }

echo "building the client for $platform" >&2
tests/setup/cross.sh build "$target" --profile "$profile" --package towline-client --package terraform-provider-towline
built=$(tests/setup/cross.sh directory "$target")/$(echo "$profile" | sed 's/^dev$/debug/')

name=tow-$version-$platform
packaging/install.sh "$binaries" "$stage/$name" client
install "$built/tow" "$stage/$name/bin/tow"
install -D -m 644 LICENSE "$stage/$name/share/doc/towline/LICENSE"
install -D -m 644 -t "$stage/$name/share/towline/packages" "$dist"/towline-control-plane_*.deb "$dist"/towline-node_*.deb
find "$dist" -maxdepth 1 -name 'towline-kernel-*.tar.zst' -exec install -m 644 -t "$stage/$name/share/towline/packages" {} +
pack "$dist/$name.tar.gz" --directory "$stage" "$name"

plugin=terraform/towline.local/towline/towline/$version/$terraform
install -D "$built/terraform-provider-towline" "$dist/$plugin/terraform-provider-towline_v$version"
pack "$dist/terraform-provider-towline-$version-$platform.tar.xz" --directory "$dist" "$plugin"
