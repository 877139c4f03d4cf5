#!/bin/sh
# Runs the disk functions of the setup script on loop devices, in a mount namespace of its own.
#
#   tests/system/terraform/disks.sh [FILE]     FILE has the AWS module's call of `mount_node_disk`
set -eu
checkout=$(cd "$(dirname "$0")/../../.." && pwd)
PATH=$PATH:/usr/sbin:/sbin
if [ "$(id -u)" != 0 ] || [ ! -e /dev/loop-control ]; then
  echo "SKIPPED: formatting a data disk needs root and loop devices"
  exit 0
fi
[ "${1:-}" = --inside ] || exec unshare --mount "$0" --inside "$@"
call=${2:-}
. "$checkout/terraform/modules/core/setup.sh"
. "$checkout/tests/setup/assert.sh"
systemctl() { :; }
retry_attempts=1
mount -t tmpfs none /var/lib
mount -t tmpfs none /var/cache
touch "$scratch/fstab"
mount --bind "$scratch/fstab" /etc/fstab

devices=""
trap '[ -z "$devices" ] || losetup --detach $devices; rm -rf "$scratch"' EXIT
# Sets `device` to a new blank device.
attach() {
  image=$(mktemp -p "$scratch")
  truncate -s 320M "$image"
  device=$(losetup --find --show "$image")
  devices="$devices $device"
}
types() { for folder; do findmnt --noheadings --output FSTYPE --target "$folder" | tail -n 1; done | xargs; }
unmount() { umount /var/cache/towline /var/lib/towline; }

step "a blank disk gets XFS with reflinks, which returns after a reboot"
attach
mount_node_disk echo "$device"
mount_node_disk false
echo kept >/var/cache/towline/file
cp --reflink=always /var/lib/towline/cache/file /var/lib/towline/clone
unmount
mount --all
equal "$(types /var/lib/towline /var/cache/towline) $(cat /var/cache/towline/file) $(wc -l </etc/fstab)" "xfs xfs kept 2"
unmount

step "a member's disk gets ext4, and a node keeps a disk that has ext4"
: >/etc/fstab
attach
mount_disk "$device" /var/lib/towline
echo kept >/var/lib/towline/file
umount /var/lib/towline
mount_node_disk echo "$device"
equal "$(types /var/lib/towline /var/cache/towline) $(cat /var/lib/towline/file)" "ext4 ext4 kept"
unmount

step "a node's data on the boot disk is not hidden"
: >/etc/fstab
mkdir -p /var/lib/towline/node/identity
mount_node_disk false
equal "$(types /var/lib/towline)$(cat /etc/fstab)" tmpfs
rm -r /var/lib/towline/node
[ -n "$call" ] || exit 0

step "on EC2, the root volume, its blank partition and the instance store are passed over"
root=$device
attach && partition=$device
attach && data=$device
mkdir "$scratch/dev"
cp -a /dev/null "$root" "$partition" "$data" "$scratch/dev"
mkdir -p "$scratch/dev/disk/by-id"
volume=$scratch/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_vol0123456789abcdef
ln -s "$root" "${volume}0"
ln -s "$partition" "${volume}0-part14"
ln -s "$partition" "$scratch/dev/disk/by-id/nvme-Amazon_EC2_NVMe_Instance_Storage_AWS1"
ln -s "$data" "${volume}1"
(
  mount --bind "$scratch/dev" /dev
  trap 'umount --lazy /dev' EXIT
  # shellcheck disable=SC1090
  . "$call"
  equal "$(findmnt --noheadings --output SOURCE,FSTYPE /var/lib/towline | xargs)" "$data xfs"
)
