#!/bin/sh
# Installs Towline as an ordinary user outside the checkout, and runs a real project's tests with it.
# Run it as root.
#
#   tests/system/install/user.sh cargo           `cargo install` from a local git URL, at HEAD
#   tests/system/install/user.sh tarball DIST    the tarball, without a network
set -eu
checkout=$(cd "$(dirname "$0")/../../.." && pwd)
. "$checkout/tests/setup/assert.sh"
user=towline-newcomer
"$checkout/tests/setup/ordinary-user.sh" "$user" >/dev/null
home=$(getent passwd "$user" | cut -d: -f6)

# Earlier runs leave only the toolchain and cargo's caches.
find "$home" -mindepth 1 -maxdepth 1 ! -name .toolchain ! -name .cargo ! -name .build ! -name .profile -exec rm -rf {} +
rm -rf "$home/.cargo/bin" "$home"/.cargo/.crates*
mkdir "$home/jsmn"
project=$("$checkout/tests/setup/debian-source.sh" jsmn "$checkout/target/install/source")
tar -xf "$project" -C "$home/jsmn" --strip-components=1

case $1 in
  cargo)
    git clone --quiet --bare --no-hardlinks "$checkout" "$home/towline.git"
    network=
    # The tarball covers optimised binaries, and --debug builds in a third of the time.
    install='CARGO_INCREMENTAL=0 CARGO_TARGET_DIR=~/.build \
      cargo install --quiet --debug --locked --git "file://$HOME/towline.git" towline
      PATH=~/.cargo/bin:$PATH'
    ;;
  tarball)
    cp "$2"/towline-*-linux.tar.xz "$home/"
    size=$(($(stat -c %s "$home"/towline-*-linux.tar.xz) - $(stat -c %s "$2"/towline-kernel-*.tar.zst)))
    [ "$size" -le 35000000 ] || fail "the tarball has $size bytes without the kernel; the limit is 35 MB"
    network=$checkout/tests/setup/offline.sh
    install='mkdir -p ~/.local && tar -xf towline-*-linux.tar.xz -C ~/.local --strip-components=1
      PATH=~/.local/bin:$PATH'
    ;;
  *) fail "usage: $0 cargo | tarball DIST" ;;
esac
chown -R "$user": "$home"

step "$1: install, then \`tow run -- make test\` in jsmn"
# The PID namespace ends the daemon and anything else that remains.
$network unshare --pid --fork --mount-proc --kill-child su --login "$user" --command "set -e
  $install
  trap 'tow down' EXIT
  cd jsmn
  tow run -- make test >../test.log
  tow run -- uname -r >../kernel
  tow doctor"
equal "$(grep -c '^FAILED: 0' "$home/test.log")" 4
[ -x "$home/jsmn/test/test_strict_links" ] || fail "the built programs did not come back"
[ "$(cat "$home/kernel")" != "$(uname -r)" ] || fail "the command did not run in a VM"
echo "passed: $1"
