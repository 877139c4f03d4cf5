#!/bin/sh
# Runs readme.sh as an ordinary user on an imitation of Ubuntu: its os-release, no readable kernel and
# an empty cache. The pinned guest kernel comes from a mirror on loopback. Run it as root.
#
#   tests/system/hosts/ubuntu.sh FOLDER_OF_THE_BINARIES
set -eu
checkout=$(cd "$(dirname "$0")/../../.." && pwd)
binaries=$(cd "$1" && pwd)

if [ -z "${2:-}" ]; then
  work=$(mktemp -d /tmp/tow-ubuntu.XXXXXX)
  trap 'rm -rf "$work"' EXIT
  chmod 755 "$work"
  pinned=$(grep -o 'pool/main/[^"]*\.deb' "$checkout/node-agent/src/vm/kernel/mirror.rs")
  mkdir -p "$work/mirror/${pinned%/*}"
  (cd "$work/mirror/${pinned%/*}" && apt-get download -qq "$(echo "${pinned##*/}" | cut -d_ -f1,2 | tr _ =)")
  # The PID namespace ends the mirror and anything else that remains.
  "$checkout/tests/setup/offline.sh" unshare --mount --pid --fork --mount-proc --kill-child "$0" "$binaries" "$work"
  exit
fi

work=$2
mkdir "$work/bin" "$work/tests" "$work/home"
chown nobody "$work/home"
mount --bind "$binaries" "$work/bin"
mount --bind "$checkout/tests" "$work/tests"
printf 'ID=ubuntu\nID_LIKE=debian\nVERSION_ID="24.04"\n' >"$work/os-release"
mount --bind "$work/os-release" /etc/os-release
[ ! -d /boot ] || mount -t tmpfs -o mode=700 boot /boot
/usr/bin/python3 -m http.server --bind 127.0.0.1 --directory "$work/mirror" 8080 2>/dev/null &
setpriv --reuid nobody --regid nogroup --clear-groups env -i -C / HOME="$work/home" TMPDIR="$work/home" \
  PATH="$work/bin:/usr/bin:/bin" TOWLINE_ACCEL=tcg TOWLINE_DEBIAN_MIRROR=http://127.0.0.1:8080 \
  "$work/tests/system/hosts/readme.sh"
