# The first process of the emulated machine. It sets up a host, runs the parts that run.sh has listed,
# writes the result to the second serial port and turns the machine off.
export PATH=/usr/bin
mount -t devtmpfs dev /dev
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tmpfs -o mode=755 run /run
stty -onlcr -echo
ip link set lo up
printf 'root:x:0:0::/:/bin/sh\nuser:x:1234:1234::/home/user:/bin/sh\n' > /etc/passwd
printf 'root:x:0:\nuser:x:1234:\n' > /etc/group
mkdir -p /home/user/.config/towline /home/user/project /run/user
chown -R 0:0 /usr
chown 0:0 /
chown -R user:user /home/user /run/user
chmod 700 /run/user
chmod 1777 /tmp
mount -t squashfs -o ro /dev/vdb /lib/modules
modprobe kvm-amd
modprobe vfio_iommu_type1
modprobe vfio-pci
cd /home/user/project || exit
. /opt/vfio/node.sh
. /opt/vfio/parts.sh

# Prints the real seconds since the machine's start. Its own clock is slower.
elapsed() {
  echo $(($(cat /sys/class/rtc/rtc0/since_epoch) - ${started:-0}))
}
started=$(elapsed)
failed=""
# Runs a command that ends at its first error, and prints its time.
step() {
  began=$(elapsed)
  echo "== $began s: $*"
  (set -eu; "$@")
  status=$?
  [ $status != 0 ] || { echo "ok: $* ($(($(elapsed) - began)) s)"; return; }
  echo "FAILED: $* ($(($(elapsed) - began)) s)"
  failed="$failed $*;"
  show_logs
  return $status
}

step set_up
[ -n "$failed" ] || for part in $(cat /opt/vfio/parts); do
  if [ "$part" = cloud-hypervisor ]; then
    export TOWLINE_CLOUD_HYPERVISOR=/usr/bin/vmm/cloud-hypervisor
    step restart_cluster
  else
    step "part_$part"
    # The remaining parts still run, on a node that is as clean as possible.
    [ $status = 0 ] || step recover
  fi
done
if [ -z "$failed" ]; then echo passed > /dev/ttyS1; else echo "failed:$failed"; fi
poweroff -f
