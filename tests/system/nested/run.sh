#!/bin/sh
# Tests with KVM on a machine without hardware virtualisation. It runs inside a Towline sandbox whose
# emulated processor has AMD SVM, so KVM works there and a VMM can boot real guests. The part `qemu` uses
# this machine's QEMU. For the others, the caller provides the Cloud Hypervisor binary:
#
#   TOWLINE_CLOUD_HYPERVISOR=/path/to/cloud-hypervisor tests/system/nested/run.sh BIN_DIR PART...
#
# The parts are the functions in inside.sh. `bench` needs `make optimized-benches`, and the others
# need `make test-guests`.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
bin=$(cd "$1" && pwd)
shift
[ $# -gt 0 ] || { echo "error: name at least one part, or run: make test SUITE=nested" >&2; exit 1; }
for part; do
  grep -q "^part_$part()" "$here/inside.sh" || { echo "error: inside.sh has no part $part" >&2; exit 1; }
done
vmm="${TOWLINE_CLOUD_HYPERVISOR:-}"
if [ "$*" = qemu ]; then
  vmm=""
elif [ ! -x "$vmm" ]; then
  echo "error: TOWLINE_CLOUD_HYPERVISOR must name the binary of Cloud Hypervisor" >&2
  exit 1
fi
cache="${XDG_CACHE_HOME:-$HOME/.cache}/towline"
qemu=$("$here/qemu.sh" "$cache/qemu-nested")
export PATH="$qemu:$PATH"
echo "== nesting in $(qemu-system-x86_64 --version | head -n 1)" >&2

cd "$here/../../.."
tests=""
if [ "$*" != bench ] && [ "$*" != checkpoints ] && [ "$*" != memory ] && [ "$*" != qemu ]; then
  tests="node-agent end-to-end"
  # With --workspace and --test, crates get the same features as in the gate, and are not built again.
  built=$(cargo build --quiet --workspace --locked --test it --bin towline-benches --message-format json-render-diagnostics)
fi
"$bin/towline-node-agent" prepare

work=$(mktemp -d)
for name in run data config state project; do mkdir "$work/$name"; done
export XDG_RUNTIME_DIR="$work/run" XDG_DATA_HOME="$work/data" XDG_CONFIG_HOME="$work/config"
export XDG_STATE_HOME="$work/state" TOWLINE_CACHE="$cache" TOWLINE_ACCEL=tcg
tow="$bin/tow"
cd "$work/project"
finish() {
  "$tow" down >/dev/null 2>&1 || true
  rm -rf "$work"
}
trap finish EXIT

echo "== starting the outer VM" >&2
# One CPU is nearly as fast as two, and nested guests can crash with two.
"$tow" create --quiet --no-sync --name nested --image local --cpus 1 --memory 6GiB --disk 10GiB
mkdir "$work/bring" "$work/bring/cache"
for test in $tests; do
  # Cargo calls each crate's test binary it-HASH.
  found=$(printf '%s\n' "$built" | grep "/$test/tests/it/main.rs" |
    sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')
  strip -o "$work/bring/$test-tests" "$found"
done
case $* in *bench*) benches=towline-benches ;; *) benches="" ;; esac
for name in tow towline-control-plane towline-node-agent ${vmm:+towline-node-helper} $benches; do
  strip -o "$work/bring/$name" "$bin/$name"
done
[ -z "$vmm" ] || cp "$vmm" "$work/bring/cloud-hypervisor"
. "$here/../../setup/machines.sh"
root="" busybox_image "$work/bring/busybox"
cp "$bin/towline-guest-agent-static" "$here/inside.sh" "$here/../../setup/offline.sh" "$work/bring/"
# inside.sh hides these directories. Counting their entries there would take minutes.
du --inodes --summarize --threshold=500 /usr/include /usr/lib/* /usr/local/*/* /usr/share/* /usr/src /opt/* \
  2>/dev/null | cut -f 2 >"$work/bring/large-directories"
# The nested guests use the same guest kernel.
cp -a "$cache/kernels" "$work/bring/cache/"
"$tow" cp "$work/bring" nested:/opt/nested
"$tow" exec --no-sync -u root nested -- sh /opt/nested/inside.sh "$@"
