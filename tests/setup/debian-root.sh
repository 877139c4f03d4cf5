#!/bin/sh
# Prints the path of a root directory with the README's packages of a Debian release, and creates it if
# necessary. The packages are only unpacked, so none of their scripts runs. A root is renewed after a
# week, so that unstable gives an early warning.
#
#   tests/setup/debian-root.sh bookworm|trixie|sid
set -eu
. "$(dirname "$0")/own-apt.sh"
. "$(dirname "$0")/machines.sh"
packages="base-files dash coreutils grep libc-bin qemu-system-x86 squashfs-tools e2fsprogs kmod"
root="${XDG_CACHE_HOME:-$HOME/.cache}/towline-tests/roots/$1"

if [ -z "$(find "$root.done" -mtime -7 2>/dev/null)" ]; then
  echo "unpacking Debian $1 into $root" >&2
  apt=$(mktemp -d)
  trap 'rm -rf "$apt"' EXIT
  own_apt "$apt"
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $(machines_mirror) $1 main" >"$apt/parts/debian.list"
  # With no package installed, apt downloads every dependency.
  touch "$apt/status"
  echo "Dir::State::status \"$apt/status\";" >>"$apt/apt.conf"
  export APT_CONFIG="$apt/apt.conf"
  apt-get update -qq >&2
  # shellcheck disable=SC2086
  apt-get install -qq --download-only --no-install-recommends -o APT::Keep-Downloaded-Packages=true -o Dir::Cache::archives="$apt/archives" $packages >&2
  rm -rf "$root" "$root.done"
  for name in bin sbin lib lib64; do
    mkdir -p "$root/usr/$name"
    ln -s "usr/$name" "$root/$name"
  done
  for package in "$apt"/archives/*.deb; do
    dpkg-deb --fsys-tarfile "$package" | tar --extract --keep-directory-symlink --directory "$root"
  done
  touch "$root.done"
fi
echo "$root"
