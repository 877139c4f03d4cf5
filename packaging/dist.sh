#!/bin/sh
# Builds the release files into target/dist: the tarball, the Debian packages, the guest kernel
# archive, the Terraform provider's mirror, and their checksums.
#
#   packaging/dist.sh BINARIES
set -eu
binaries=$(cd "$1" && pwd)
cd "$(dirname "$0")/.."
dist=target/dist
version=$("$binaries/tow" --version | cut -d' ' -f2)
name="towline-$version-x86_64-linux"
rm -rf "$dist"
mkdir -p "$dist"

echo "building the tarball" >&2
DESTDIR="$dist/stage/tarball" packaging/install.sh "$binaries" /usr/local
install -D -m 644 LICENSE "$dist/stage/tarball/usr/local/share/doc/towline/LICENSE"
tar --create --xz --file "$dist/$name.tar.xz" --sort=name --owner=0 --group=0 --numeric-owner \
  --directory "$dist/stage/tarball/usr" --transform "s/^local/$name/" local

packaging/debs.sh "$binaries" "$dist"

echo "building the guest kernel archive" >&2
"$binaries/towline-node-agent" kernel pack "$dist/towline-kernel-$version.tar.zst"

install -D --strip "$binaries/terraform-provider-towline" \
  "$dist/terraform/towline.local/towline/towline/$version/linux_amd64/terraform-provider-towline_v$version"

cd "$dist"
tar --create --xz --file "terraform-provider-towline-$version-x86_64-linux.tar.xz" --sort=name --owner=0 --group=0 \
  --numeric-owner terraform
sha256sum -- *.tar.* *.deb >SHA256SUMS
du -h -- *.tar.* *.deb
