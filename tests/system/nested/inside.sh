#!/bin/sh
# The part of run.sh that runs as root in the emulated machine. It sets up a node whose node agent is
# unprivileged, and whose VMMs are started by the helper, each as a separate user.
#
#   inside.sh PART...
set -eu
# A file system that supports ID-mapped mounts, unlike the others in this machine.
place=/mnt/nested
user=1234
cd /opt/nested
begun=$(date +%s)
modprobe kvm-amd
[ -e /dev/kvm ] || mknod /dev/kvm c 10 232
chmod 600 /dev/kvm
modprobe loop
[ -e /dev/loop0 ] || mknod /dev/loop0 b 7 0
truncate -s 7G /nested.img
mkfs.ext4 -q /nested.img
mkdir -p "$place"
mount -o loop /nested.img "$place"
mkdir -p "$place/xdg" "$place/tmp" "$place/home"
mv cache "$place/xdg/towline"
chown -R $user:$user "$place"
# The local image needs a passwd entry for its user.
echo "nested:x:$user:$user::$place/home:/bin/sh" >> /etc/passwd
echo "nested:x:$user:" >> /etc/group
chmod -R go+rX /opt/nested
grep -q ' /sys/fs/cgroup' /proc/mounts || mount -t cgroup2 cgroup2 /sys/fs/cgroup

export HOME="$place/home" XDG_CACHE_HOME="$place/xdg" TMPDIR="$place/tmp"
export TOWLINE_GUEST_AGENT=/opt/nested/towline-guest-agent-static
export TOWLINE_LONG=1 TOWLINE_BIN_DIR=/opt/nested
# Everything takes several times as long when nested.
export TOWLINE_TEST_PATIENCE=4
uname -r
as_user() {
  setpriv --reuid $user --regid $user --clear-groups "$@"
}
if [ -e cloud-hypervisor ]; then
  install -m 755 cloud-hypervisor /usr/local/bin/cloud-hypervisor
  cloud-hypervisor --version
  export TOWLINE_HELPER=/run/towline/helper.sock
  cat > helper.toml <<END
agent_uid = $user
agent_gid = $user
programs = ["/usr/local/bin/cloud-hypervisor"]
END
  ./towline-node-helper --config helper.toml > helper.log 2>&1 &
  for _ in $(seq 100); do
    [ -S $TOWLINE_HELPER ] && break
    sleep 0.1
  done
fi

# Runs the benchmarks with $1 starts and $2 forks.
benchmark() {
  # No helper, because the memory of other users' processes cannot be read.
  unset TOWLINE_HELPER
  chown $user /dev/kvm
  (cd /opt/nested && as_user ./towline-benches --bin-dir . --nested \
    --cold-runs "$1" --warm-runs "$1" --fork-runs "$2")
}

# Hides the large directories that no test needs. The nested node scans only about 200 entries of the
# local image per second, so a test would otherwise time out on a machine with many packages.
shrink_local_image() {
  while read -r dir; do
    case $dir in
      */*-linux-gnu | */modules | */perl* | */python3.*) continue ;;
    esac
    if [ -d "$dir" ] && ! mountpoint -q "$dir"; then
      mount -t tmpfs -o mode=755 hidden "$dir"
    fi
  done </opt/nested/large-directories
}

# Runs a test program, and fails unless it passed at least one test.
passes() {
  "$@" --test-threads=1 --nocapture 2>&1 | tee test.log

  # A test's first skip follows its name. The suite's runner judges only skips that start a line.
  sed -n 's/^test .* \.\.\. \(SKIPPED: \)/\1/p' test.log
  grep -q '^test result: ok. [1-9]' test.log
}

conformance() {
  export TOWLINE_CLOUD_HYPERVISOR=/usr/local/bin/cloud-hypervisor
  passes as_user ./node-agent-tests --skip vmm_faults:: "$@"
}

part_bench() {
  benchmark 5 3
}

# Checks only that the benchmark works. It comes last, because it gives KVM to the node's user.
part_quick_bench() {
  benchmark 1 1
}

part_doctor() {
  # With `landlock = "required"`, either Landlock is available or the driver is refused.
  cat > required.toml <<END
name = "nested"
control_plane = ["127.0.0.1:1"]
data_dir = "$place/tmp/data"
landlock = "required"
END
  as_user ./towline-node-agent --config required.toml doctor > doctor.log || true
  cat doctor.log
  grep -q '^ok *helper' doctor.log
  if grep -q '^ok *landlock' doctor.log; then
    grep -Eq '^(ok|note) +driver: cloud-hypervisor' doctor.log
  else
    grep -q '^MISSING driver: .*landlock' doctor.log
  fi
}

snapshot_tests="::crash::disk_survives_kills_of_cloud_hypervisor ::fork::cloud_hypervisor ::warm::restored_cloud_hypervisor"

# All of the driver's conformance tests, except those of the next part.
part_conformance() {
  conformance cloud_hypervisor $(printf -- '--skip %s ' $snapshot_tests)
}

part_snapshots() {
  conformance $snapshot_tests
}

part_lifecycle() {
  shrink_local_image
  passes ./offline.sh setpriv --reuid $user --regid $user --clear-groups \
    ./end-to-end-tests --exact isolation::vm_sandbox_lifecycle
  grep -q 'driver: cloud-hypervisor' test.log
}

part_ready_guests() {
  shrink_local_image
  passes as_user ./end-to-end-tests --exact ready::claimed_ready_guest_is_an_ordinary_sandbox
}

# Gives the node's user the folders for an embedded cluster, and enters a workspace folder.
enter_project() {
  export XDG_RUNTIME_DIR="$place/tmp/run" XDG_DATA_HOME="$place/tmp/data" TOWLINE_ACCEL=auto
  export XDG_CONFIG_HOME="$place/tmp/config" XDG_STATE_HOME="$place/tmp/state"
  for dir in run data config state project; do as_user mkdir -p -m 700 "$place/tmp/$dir"; done
  cd "$place/tmp/project"
}

# A VM that keeps writing continues after a checkpoint and after a hibernation, and is then restored.
part_checkpoints() {
  shrink_local_image
  enter_project
  export TOWLINE_WARM=off
  tow() { as_user /opt/nested/tow "$@"; }
  inside() { tow exec --no-sync writer -- sh -ec "$1"; }
  tow create --quiet --no-sync --image local --name writer --cpus 1 --memory 512MiB --disk 1GiB
  pidof cloud-hypervisor
  # Without its pauses, the writer takes so much of the one emulated CPU that the node misses heartbeats.
  tow exec --no-sync --detach writer -- perl -MIO::Handle -e \
    'open(F, ">", "/var/tmp/numbers"); for ($n = 1; ; $n++) { syswrite(F, "$n\n"); F->sync; select(undef, undef, undef, 0.5) }'
  least=$(inside 'until [ -s /var/tmp/numbers ]; do sleep 1; done; echo cached > /var/tmp/file; wc -l < /var/tmp/numbers')
  tow checkpoint --sandbox writer --name before
  tow sleep writer
  if pidof cloud-hypervisor; then echo "error: a sleeping sandbox has a VMM" >&2; exit 1; fi
  inside 'echo later > /var/tmp/file; n=$(wc -l < /var/tmp/numbers); until [ $(wc -l < /var/tmp/numbers) -gt $n ]; do sleep 1; done'
  tow restore before
  inside "cd /var/tmp; grep -x cached file; n=\$(wc -l < numbers); [ \$n -ge $least ]; seq \$n | cmp - numbers"
  tow rm --force writer
  tow down
}

# Freed memory returns to the host, a fork writes little more than the memory in use, and its clones run on.
part_memory() {
  enter_project
  export TOWLINE_WARM=off
  tow() { as_user /opt/nested/tow "$@"; }
  inside() { tow exec --no-sync "$1" -- sh -ec "$2"; }
  tow image import /opt/nested/busybox busybox:1
  # The log says why a driver is not used.
  cat "$XDG_DATA_HOME/towline/log/node-agent.log"
  tow create --quiet --no-sync --image busybox:1 --name first --cpus 1 --memory 1GiB --disk 1GiB
  vmm=$(pidof cloud-hypervisor)
  resident_mib() { awk '/^RssShmem:/ { print int($2 / 1024) }' "/proc/$vmm/status"; }
  written_mib() { awk '/^wchar:/ { print int($2 / 1048576) }' "/proc/$vmm/io"; }
  inside first 'echo memory >/dev/shm/mark; busybox dd if=/dev/zero of=/dev/shm/big bs=1M count=200'
  full=$(resident_mib)
  inside first 'busybox rm /dev/shm/big'
  for _ in $(seq 120); do
    [ "$(resident_mib)" -gt $((full - 180)) ] || break
    sleep 1
  done
  before=$(written_mib)
  copies=$(tow fork --count 2 first)
  written=$(($(written_mib) - before))
  used=$(inside first 'cat /proc/meminfo' | awk '/^MemFree:/ { print 1024 - int($2 / 1024) }')
  echo "resident: $full MiB, then $(resident_mib) MiB; the fork wrote $written MiB for $used MiB in use"
  [ "$written" -gt 0 ] && [ "$written" -le $((used * 12 / 10)) ] || exit 1
  sleep 25
  for name in first $copies; do [ "$(inside "$name" 'cat /dev/shm/mark')" = memory ]; done
  tow rm --force first $copies
  tow down
}

# A laptop's embedded cluster, with QEMU and KVM and without the helper, boots, forks, hibernates and wakes.
part_qemu() {
  chown $user /dev/kvm
  enter_project
  export TOWLINE_WARM=off TOWLINE_ACCEL=kvm
  tow() { as_user /opt/nested/tow "$@"; }
  inside() { tow exec --no-sync "$1" -- sh -ec "$2"; }
  tow image import /opt/nested/busybox busybox:1
  tow create --quiet --no-sync --image busybox:1 --name first --cpus "$(nproc)" --memory 256MiB --disk 1GiB
  ls -l "/proc/$(pidof qemu-system-x86_64)/fd" | grep -q kvm-vcpu
  grep -qw svm /proc/cpuinfo
  inside first 'echo memory >/dev/shm/mark; busybox grep -w hypervisor /proc/cpuinfo; ! busybox grep -Eqw "svm|vmx" /proc/cpuinfo'
  grep -qx "IO io" /proc/"$(pidof qemu-system-x86_64)"/task/*/comm
  inside first "test -d /sys/block/vda/mq/$(($(nproc) - 1)); echo disk >/mark; busybox sync"
  copy=$(tow fork first)
  [ "$(inside "$copy" 'cat /dev/shm/mark')" = memory ]
  tow rm --force "$copy"
  tow sleep first
  if pidof qemu-system-x86_64; then echo "error: a sleeping sandbox has a VMM" >&2; exit 1; fi
  [ "$(inside first 'echo more >>/mark; busybox sync; cat /dev/shm/mark')" = memory ]
  tow rm --force first
  tow down
}

# One VMM's user cannot open the other's files, inside or outside its own mount namespace.
part_isolation() {
  shrink_local_image
  enter_project
  for name in one other; do
    as_user /opt/nested/tow create --quiet --no-sync --image local --name $name \
      --memory 512MiB --disk 2GiB
  done
  ps -eo uid,pid,comm | grep -E 'towline|cloud-hyp' || true
  tried=0
  for pid in $(pidof cloud-hypervisor); do
    own=$(awk '/^Uid:/ { print $2 }' "/proc/$pid/status")
    [ "$own" != 0 ] && [ "$own" != $user ] || { echo "error: VMM $pid runs as $own" >&2; exit 1; }
    as_vmm() {
      setpriv --reuid "$own" --regid "$own" --clear-groups "$@"
    }
    for dir in "$XDG_DATA_HOME"/towline/node/sandboxes/*/vm; do
      [ "$dir" != "$(readlink "/proc/$pid/cwd")" ] || continue
      disk=${dir%/vm}/upper.img
      [ -f "$disk" ] && [ -S "$dir/api.sock" ] || { echo "error: no VM in $dir" >&2; exit 1; }
      # shellcheck disable=SC2016
      connect='use Socket; socket(S, PF_UNIX, SOCK_STREAM, 0); connect(S, sockaddr_un(shift)) or exit 1'
      (cd "$dir" && perl -e "$connect" api.sock) || { echo "error: $dir/api.sock does not accept connections" >&2; exit 1; }
      for there in "" "nsenter --mount=/proc/$pid/ns/mnt"; do
        # shellcheck disable=SC2086
        if $there setpriv --reuid "$own" --regid "$own" --clear-groups head -c 1 "$disk" 2>/dev/null; then
          echo "error: user $own reads $disk" >&2; exit 1
        fi
      done
      # A bind mount gives a short path that bypasses the parent directories' permissions.
      mkdir -p /mnt/other && mount --bind "$dir" /mnt/other
      if as_vmm perl -e "$connect" /mnt/other/api.sock; then
        echo "error: user $own reaches $dir/api.sock" >&2; exit 1
      fi
      if as_vmm perl -e "$connect" $TOWLINE_HELPER; then
        echo "error: user $own reaches the helper" >&2; exit 1
      fi
      umount /mnt/other
      tried=$((tried + 1))
      echo "user $own (VMM $pid) has no access to $dir"
    done
  done
  [ "$tried" -ge 2 ] || { echo "error: only $tried VMMs were checked" >&2; exit 1; }
  as_user /opt/nested/tow rm --force one other
  as_user /opt/nested/tow down
}

# The machine is removed after a failure, so the embedded cluster's logs are printed first.
trap '[ $? = 0 ] || tail -n 20 "$place"/tmp/data/towline/log/*.log 2>/dev/null' EXIT
for part; do
  echo "== $(($(date +%s) - begun)) s: $part"
  ("part_$part")
done
echo "== passed in $(($(date +%s) - begun)) s"
