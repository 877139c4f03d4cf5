#!/bin/sh
# Tests `tow up --host` and `tow down --host` on Debian machines in containers. Run it as root.
#
#   tests/system/host/run.sh PART BINARIES [PACKAGES]
#
#   open      all ports are open: kills, a build, a second laptop, an upgrade, repairs and `down`
#   ssh       only port 22 is open: a build, ports, a broken connection and a second machine
#   logins    passwords, NAT, a `tow` without packages, and refusals
#
# Without PACKAGES, a directory of Debian packages, they are built from the binaries.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
checkout=${here%/tests/system/host}
. "$checkout/tests/setup/assert.sh"
. "$checkout/tests/setup/machines.sh"
root=${TOWLINE_MACHINE_ROOT:-$checkout/target/install/machine}
kernel=$root.kernel.tar.zst compiler=$root.compiler

# Writes an OCI layout with gcc and make to $compiler.
compiler_image() {
  rm -rf "$compiler".*
  mmdebstrap --quiet --variant=extract --include=gcc,libc6-dev,make,busybox-static "$(machines_release)" "$compiler.root" "$(machines_mirror)"
  (cd "$compiler.root" && rm -rf usr/share var dev/* usr/bin/*lto-dump* usr/lib/gcc/*/*/lto1 usr/lib/gcc/*/*/*.so.* \
    usr/lib/gcc/*/*/*san.a usr/lib/*/*san.so* usr/lib/*/gconv && mkdir -p -m 1777 tmp)
  for applet in sh cat echo httpd sleep true; do ln -sf busybox "$compiler.root/bin/$applet"; done
  tar -cf "$compiler.tar" -C "$compiler.root" .
  umoci init --layout "$compiler.new"
  umoci new --image "$compiler.new:latest"
  umoci raw add-layer --image "$compiler.new:latest" "$compiler.tar"
  mv "$compiler.new" "$compiler"
  rm -r "$compiler".*
}

if [ "$1" != --offline ]; then
  [ -e "$here/$1.sh" ] && [ "$1" != run ] || fail "there is no part \`$1\`"
  machines_root "$root"
  [ -e "$kernel" ] || "$2/towline-node-agent" kernel pack "$kernel"
  [ -e "$compiler" ] || compiler_image
  dist=${3:-$root.host}
  if [ $# = 2 ] && [ "$1" != logins ]; then
    rm -rf "$dist"
    "$checkout/packaging/debs.sh" "$2" "$dist" --compress-type gzip --fast
  fi
  exec "$checkout/tests/setup/offline.sh" unshare --mount "$0" --offline "$1" "$(realpath "$2")" "$(realpath -m "$dist")"
fi
part=$2 binaries=$3 dist=$4
work=$(mktemp -d "$root.XXXXXX")
# Sockets need short paths.
run=$(mktemp -d /tmp/host.XXXXXX)
finish() {
  status=$?
  [ "$status" = 0 ] || tail -n 20 "$work/err" "$run"/*/towline/*.log >&2 || true
  for directory in "$run"/*; do laptop "${directory##*/}" && close_laptop; done
  machines_finish "$status"
  rm -rf "$work" "$run"
}
trap finish EXIT
machines_network

# ssh finds its configuration through the password database, so a wrapper names the test's own.
mkdir -p "$work/path" "$work/client/bin"
printf '#!/bin/sh\nexec %s -F "%s" "$@"\n' "$(command -v ssh)" "$work/ssh_config" >"$work/path/ssh"
chmod +x "$work/path/ssh"
ssh-keygen -q -t ed25519 -N '' -f "$work/key"
cat >"$work/ssh_config" <<END
IdentityFile $work/key
UserKnownHostsFile $work/known_hosts
StrictHostKeyChecking accept-new
LogLevel ERROR
END

# `tow` is installed like a release archive, and is found through a link.
cp "$binaries/tow" "$work/client/bin/"
ln -s "$work/client/bin/tow" "$work/path/tow"
PATH=$work/path:$PATH
packages=$work/client/share/towline/packages
bundle_packages() {
  mkdir -p "$packages"
  cp "$dist"/towline-*.deb "$packages/"
  cp "$kernel" "$packages/towline-kernel-test.tar.zst"
}

# laptop NAME: makes that laptop's files the current ones.
laptop() {
  export HOME="$work/laptop-$1" XDG_RUNTIME_DIR="$run/$1"
  unset XDG_CONFIG_HOME XDG_DATA_HOME XDG_CACHE_HOME XDG_STATE_HOME TOWLINE_CONTEXT TOWLINE_TOKEN SSH_AUTH_SOCK
  mkdir -p "$HOME/project" "$XDG_RUNTIME_DIR"
  cd "$HOME/project"
  # The scratch directory is inside this checkout, which would otherwise be the workspace folder.
  [ -e .git ] || git init --quiet
}

# Ends the current laptop's shared SSH logins.
close_logins() {
  for socket in "$XDG_RUNTIME_DIR"/tow-*/*; do ssh -S "$socket" -O exit any 2>/dev/null || true; done
}
close_laptop() {
  daemon=$(tow --context none doctor 2>&1 | sed -n 's/.*daemon.*, pid \([0-9]*\),.*/\1/p')
  [ -z "$daemon" ] || kill "$daemon" || true
  close_logins
}

# new_machine NAME ADDRESS: boots a machine on which root, and `me` with sudo, have the key.
new_machine() {
  machine_create "$1" "$root"
  machine_boot "$1" "$2"
  on "$1" useradd --create-home --password '*' me
  echo 'me ALL=(ALL) NOPASSWD: ALL' >"$work/$1/etc/sudoers.d/me"
  for home in root home/me; do install -D -m 644 "$work/key.pub" "$work/$1/$home/.ssh/authorized_keys"; done
  eventually 60 on "$1" systemctl is-active --quiet ssh
}

# firewall MACHINE ARGUMENT...
firewall() {
  namespace=$work/$1.net
  shift
  nsenter --net="$namespace" iptables "$@"
}

# Drops all that the laptop sends to a machine, other than SSH.
only_ssh() {
  firewall "$1" -A INPUT -p tcp --dport 22 -j ACCEPT
  firewall "$1" -A INPUT -s 10.74.0.1 -j DROP
}

# says TEXT: checks the last output of `up` or `refused`.
says() { grep -qF -- "$1" "$work/out" "$work/err" || fail "\`$1\` is not in: $(cat "$work/out" "$work/err")"; }
up() { tow up "$@" >"$work/out" 2>"$work/err" </dev/null || fail "tow up $*"; }

# refused TEXT ARGUMENT...: checks that `tow` fails with the text.
refused() {
  text=$1
  shift
  ! tow "$@" >"$work/out" 2>"$work/err" </dev/null || fail "tow $* succeeded"
  says "$text"
}

# kill_at STEP ARGUMENT...: kills `tow up` and its children when it has begun a step.
kill_at() {
  at=$1
  shift
  : >"$work/err"
  setsid tow up "$@" >"$work/out" 2>"$work/err" </dev/null &
  victim=$!
  until grep -q ": $at\$" "$work/err"; do
    kill -0 "$victim" 2>/dev/null || says ": $at"
    sleep 0.02
  done
  # A pause varies the point within the step, unless it could let an installation begin and so end.
  case $at in
    installing* | starting* | logging* | *kernel | *"to the node") sleep "0.$(($(od -An -N1 -tu1 /dev/urandom) % 4))" ;;
  esac
  kill -KILL "-$victim" 2>/dev/null || true
  wait "$victim" 2>/dev/null || true
  echo "killed at: $at"
}

cluster_id() { tow context ls --json | sed -n '/"current":true/s/.*"cluster_id":"\([^"]*\)".*/\1/p'; }
main_pids() { on "$1" systemctl show --property=MainPID --value towline-control-plane towline-node-helper towline-node-agent | xargs; }
inside() { tow exec "$@" </dev/null; }

# build SANDBOX [OPTION]...: compiles a program in a microVM, and runs the result on the laptop.
build() {
  printf '#include <stdio.h>\nconst char *name(void);\nint main(void) { puts(name()); }\n' >main.c
  printf 'const char *name(void) { return "%s"; }\n' "$1" >name.c
  printf 'CC = gcc\nmain: main.o name.o\n' >Makefile
  tow run --image compiler --memory 512m --cpus 1 --disk 1g --name "$@" -- make -B </dev/null
  equal "$(./main)" "$1"
  tar --list --file "$kernel" "boot/vmlinux-$(inside "$1" -- cat /proc/sys/kernel/osrelease)" || fail "$1 does not run the guest kernel"
}

laptop one
# shellcheck disable=SC1090
. "$here/$part.sh"
echo "passed: $part"
