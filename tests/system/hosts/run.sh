#!/bin/sh
# Runs readme.sh as an ordinary user with an empty cache, in the root of a Debian release with its own
# QEMU and libc. The pinned guest kernel comes from a mirror on loopback. Run it as root.
#
#   tests/system/hosts/run.sh FOLDER_OF_THE_BINARIES RELEASE [IMITATION]
#
# The imitations are the functions named imitate_* below.
set -eu
checkout=$(cd "$(dirname "$0")/../../.." && pwd)
binaries=$(cd "$1" && pwd)
pinned=$(grep -o 'pool/main/[^"]*\.deb' "$checkout/node-agent/src/vm/kernel/mirror.rs")
mirror="${XDG_CACHE_HOME:-$HOME/.cache}/towline-tests/mirror"

if [ -z "${TOWLINE_HOSTS_WORK:-}" ]; then
  if [ ! -e "$mirror/$pinned" ]; then
    mkdir -p "$mirror/${pinned%/*}"
    package=$(echo "${pinned##*/}" | cut -d_ -f1,2 | tr _ =)
    (cd "$mirror/${pinned%/*}" && apt-get download -qq -o APT::Sandbox::User=root "$package")
  fi
  unpacked=$("$checkout/tests/setup/debian-root.sh" "$2")
  export TOWLINE_HOSTS_WORK
  TOWLINE_HOSTS_WORK=$(mktemp -d /tmp/tow-hosts.XXXXXX)
  trap 'rm -rf "$TOWLINE_HOSTS_WORK"' EXIT
  cp -a --reflink=auto "$unpacked" "$TOWLINE_HOSTS_WORK/root"
  # The PID namespace ends the mirror and anything else that remains.
  "$checkout/tests/setup/offline.sh" unshare --mount --pid --fork --kill-child "$0" "$@"
  exit
fi

root="$TOWLINE_HOSTS_WORK/root"
port=8080

# Installs Debian's kernel as the host's, and sets `image` and `modules`. The disk driver counts as built
# in. It takes the place of another module, so that it is bound before anything asks for it.
install_kernel() {
  dpkg-deb --fsys-tarfile "$mirror/$pinned" | tar --extract --keep-directory-symlink --directory "$root"
  image=$(echo "$root"/boot/vmlinuz-*)
  modules=$(echo "$root"/lib/modules/*)
  driver=$(find "$modules" -name 'virtio_blk.ko*')
  mv "$driver" "$(find "$modules" -name 'virtio-rng.ko*')"
  echo kernel/drivers/block/virtio_blk.ko >>"$modules/modules.builtin"
}

imitate_ubuntu() {
  printf 'ID=ubuntu\nID_LIKE=debian\nVERSION_ID="24.04"\n' >"$root/usr/lib/os-release"
  install_kernel
  chmod 600 "$image"
}

# No mirror answers, and the user has made the host's kernel readable, as the error advises.
imitate_ubuntu_offline() {
  imitate_ubuntu
  chmod a+r "$image"
  port=9
}

imitate_fedora_offline() {
  printf 'ID=fedora\nVERSION_ID=43\n' >"$root/usr/lib/os-release"
  install_kernel
  mv "$image" "$modules/vmlinuz"
  port=9
}

[ -z "${3:-}" ] || "imitate_$3"
printf 'root:x:0:0::/root:/bin/sh\ndev:x:1000:1000::/home/dev:/bin/sh\n' >"$root/etc/passwd"
printf 'root:x:0:\ndev:x:1000:\n' >"$root/etc/group"
echo '127.0.0.1 localhost' >"$root/etc/hosts"
install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/ca-certificates.crt"
install -d -m 700 -o 1000 -g 1000 "$root/home/dev"
mkdir -p "$root/opt/towline" "$root/opt/tests"
mount --bind "$root" "$root"
mount --bind "$binaries" "$root/opt/towline"
mount --bind "$checkout/tests" "$root/opt/tests"
mount --rbind /dev "$root/dev"
mount --rbind /sys "$root/sys"
mount -t proc proc "$root/proc"
/usr/bin/python3 -m http.server --bind 127.0.0.1 --directory "$mirror" 8080 2>/dev/null &
chroot "$root" qemu-system-x86_64 --version | head -n 1
chroot --userspec=1000:1000 --groups=1000 "$root" env -i HOME=/home/dev PATH=/opt/towline:/usr/bin TOWLINE_ACCEL=tcg \
  TOWLINE_DEBIAN_MIRROR="http://127.0.0.1:$port" /opt/tests/system/hosts/readme.sh
