#!/bin/sh
# Writes the Debian system of an image as a tar archive. The same packages give the same bytes.
#
#   packaging/images/base.sh control-plane|node OUTPUT.tar
#
# Needs mmdebstrap, and root or user namespaces. DEBIAN_MIRROR and DEBIAN_SECURITY_MIRROR override
# the mirrors of this machine's apt, for example with a dated snapshot.
set -eu
. "$(dirname "$0")/../debian-sources.sh"
packages=ca-certificates
[ "$1" != node ] || packages="$packages curl e2fsprogs kmod qemu-system-x86 squashfs-tools"
echo "installing Debian $release with $packages" >&2
# A fixed time lets two releases share this layer, unless a package has changed.
export SOURCE_DATE_EPOCH=1767225600
install_debian "$2.new.tar" --include="$packages" --dpkgopt=force-unsafe-io \
  --dpkgopt='path-exclude=/usr/share/locale/*' --dpkgopt='path-exclude=/usr/share/man/*' \
  --customize-hook='rm -rf "$1/etc/apt/sources.list" "$1"/etc/apt/sources.list.d/* "$1/var/cache/ldconfig"' \
  --customize-hook='echo towline:x:990:990::/var/lib/towline:/usr/sbin/nologin >>"$1/etc/passwd"' \
  --customize-hook='echo towline:x:990: >>"$1/etc/group"'
mv "$2.new.tar" "$2"
