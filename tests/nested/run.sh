#!/bin/sh
# Tests with a real Cloud Hypervisor on a machine without hardware virtualisation: in a sandbox of
# Towline's own, whose emulated processor can virtualise (AMD SVM), KVM works, and Cloud Hypervisor
# boots real guests in it. Brings no Cloud Hypervisor along:
#
#   TOWLINE_CLOUD_HYPERVISOR=/path/to/cloud-hypervisor tests/nested/run.sh BIN_DIR [bench]
#
# With `bench` it measures instead. It builds what it needs: BIN_DIR is where cargo puts programs of
# the profile "nested", or "release" to measure.
set -eu
what="${2:-test}"
vmm="${TOWLINE_CLOUD_HYPERVISOR:-}"
if [ -z "$vmm" ]; then
  echo "SKIPPED: no Cloud Hypervisor binary (TOWLINE_CLOUD_HYPERVISOR names none)"
  exit 0
fi
[ -x "$vmm" ] || { echo "error: TOWLINE_CLOUD_HYPERVISOR is $vmm, which is no program" >&2; exit 1; }
here=$(cd "$(dirname "$0")" && pwd)
cache="${XDG_CACHE_HOME:-$HOME/.cache}/towline"
qemu=$("$here/qemu.sh" "$cache/qemu-nested")
export PATH="$qemu:$PATH"
echo "== nesting in $(qemu-system-x86_64 --version | head -n 1)" >&2

cd "$here/../.."
echo "== building what runs in there" >&2
case "$what" in
  test)
    tests/setup/packages.sh test
    tests="node-agent end-to-end"
    ;;
  bench)
    tests/setup/packages.sh bench
    tests=""
    ;;
  *) echo "error: $what is neither test nor bench" >&2; exit 1 ;;
esac
mkdir -p "$1"
bin=$(cd "$1" && pwd)
set -- -p towline-client -p towline-control-plane -p towline-node-agent -p towline-node-helper \
  -p towline-benches --bins
[ -z "$tests" ] || set -- "$@" -p towline-end-to-end --test it
built=$(cargo build --profile "$(basename "$bin")" --message-format json-render-diagnostics "$@")
set -- "$bin/towline-benches"
for test in $tests; do
  # Cargo calls each crate's test binary it-HASH.
  found=$(printf '%s\n' "$built" | grep "/$test/tests/it/main.rs" |
    sed -n 's/.*"executable":"\([^"]*\)".*/\1/p')
  [ -x "$found" ] || { echo "error: the tests of $test were not built" >&2; exit 1; }
  ln -f "$found" "$bin/$test-tests"
  set -- "$@" "$bin/$test-tests"
done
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

echo "== starting a machine to nest in" >&2
# One CPU: it is nearly as fast as two, under which a guest of the guest crashed once.
"$tow" create --quiet --no-sync --name nested --image local --cpus 1 --memory 6GiB --disk 10GiB
mkdir "$work/bring" "$work/bring/cache"
for program; do
  strip -o "$work/bring/$(basename "$program")" "$program"
done
for name in tow towline-control-plane towline-node-agent towline-node-helper; do
  strip -o "$work/bring/$name" "$bin/$name"
done
cp "$vmm" "$work/bring/cloud-hypervisor"
cp "$bin/towline-guest-agent-static" "$here/inside.sh" "$here/../setup/offline.sh" "$work/bring/"
# The guest kernel of here is that of the guests in there, too.
cp -a "$cache/kernels" "$work/bring/cache/"
"$tow" cp "$work/bring" nested:/opt/nested
"$tow" exec --no-sync -u root nested -- sh /opt/nested/inside.sh "$what"
