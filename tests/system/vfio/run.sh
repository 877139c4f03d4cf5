#!/bin/sh
# Tests GPU passthrough without a GPU. The control plane, the node agent, the helper and the VMM run in
# an emulated machine that has an IOMMU and KVM, and NVMe disks stand in for the cards. It needs no root.
#
#   tests/system/vfio/run.sh BIN_DIR [PART...]
#
# The parts are the functions in parts.sh. They run under QEMU, and those after the word
# `cloud-hypervisor` under TOWLINE_CLOUD_HYPERVISOR.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
bin=$(cd "$1" && pwd)
shift
parts="$*"
if [ -z "$parts" ]; then
  parts="doctor checksum holding kills_in_bind kills_in_boot kills_in_release resize idle sleep two_cards"
  parts="$parts unsuitable failed_reset other_kernel nvidia"
  if [ -n "${TOWLINE_CLOUD_HYPERVISOR:-}" ]; then
    parts="$parts cloud-hypervisor checksum holding kills_in_boot two_cards nvidia"
  else
    echo "SKIPPED: no Cloud Hypervisor binary (TOWLINE_CLOUD_HYPERVISOR names none)"
  fi
fi
has() {
  case " $parts " in *" $1 "*) ;; *) return 1 ;; esac
}
for part in $parts; do
  [ "$part" = cloud-hypervisor ] || grep -q "^part_$part()" "$here/parts.sh" || {
    echo "error: there is no part $part; the parts are:" \
      "$(sed -n 's/^part_\(.*\)().*/\1/p' "$here/parts.sh" | xargs)" >&2
    exit 1
  }
done
if has cloud-hypervisor && [ ! -x "${TOWLINE_CLOUD_HYPERVISOR:-}" ]; then
  echo "error: TOWLINE_CLOUD_HYPERVISOR is not the path of an executable" >&2
  exit 1
fi

begun=$(date +%s)
PATH="$PATH:/usr/sbin:/sbin"
cache="${XDG_CACHE_HOME:-$HOME/.cache}/towline"
qemu="$("$here/../nested/qemu.sh" "$cache/qemu-nested")/qemu-system-x86_64"
"$bin/towline-node-agent" prepare
kernel="$cache/kernels/$(cat "$cache/kernels/current")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM
cd "$work"
. "$here/machine.sh"
write_initramfs
write_root
! has cloud-hypervisor || add_program root "$TOWLINE_CLOUD_HYPERVISOR" /usr/bin/vmm/cloud-hypervisor
if has nvidia; then
  disk=$("$here/nvidia.sh" "$bin" "$cache/vfio" "$(cat "$kernel/release")")
  cp "$disk" root/opt/vfio/nvidia.img
fi
echo "$parts" > root/opt/vfio/parts
for card in 0 1 2 3; do
  head -c 4M /dev/urandom > card$card.img
done
mke2fs -q -F -t ext4 card1.img
sha256sum < card0.img | cut -d ' ' -f 1 > root/opt/vfio/checksum
chmod -R go+rX,go-w root
mke2fs -q -t ext4 -d root root.img 8G >/dev/null
rm -r root

echo "== $(($(date +%s) - begun)) s: starting the machine, in $("$qemu" --version | head -n 1)"
# Each root port has its own IOMMU group. Cards 2 and 3 are functions of one device, and share theirs.
set -- -device nvme,serial=card0,drive=card0,bus=port1 -device nvme,serial=card1,drive=card1,bus=port2 \
  -device nvme,serial=card2,drive=card2,bus=port3,addr=0.0,multifunction=on \
  -device nvme,serial=card3,drive=card3,bus=port3,addr=0.1
for card in 0 1 2 3; do
  set -- "$@" -drive "file=card$card.img,format=raw,if=none,id=card$card"
done
# Without multipath, each disk is below its PCI device in sysfs.
options="nvme_core.multipath=N mitigations=off nokaslr cryptomgr.notests"
# The machine's clock runs at a third of real time, because its kernel is told a higher rate. Otherwise
# a nested guest can spend all of its time on timer interrupts.
khz=$(awk '/^cpu MHz/ { printf "%d", $4 * 3000; exit }' /proc/cpuinfo)
options="$options tsc_early_khz=${khz:-8000000} tsc=reliable"
# QEMU 10.0 can lose a timer interrupt that arrives as it enters a nested guest. The interrupt then stays
# pending until another one arrives, so an idle machine would hang. Input on the console provides one.
interrupt_every_second() {
  while sleep 1; do echo || return; done
}
# One CPU, because nested guests can crash with two.
interrupt_every_second | timeout --foreground 3h "$qemu" -L /usr/share/seabios -L /usr/share/qemu \
  -M q35 -accel tcg -smp 1 -m 4096 \
  -cpu EPYC,+svm,+npt,-monitor,-fxsr-opt,-misalignsse,-osvw,-topoext,-nrip-save,-xsavec \
  -nodefaults -nic none -display none -no-reboot -serial stdio -serial file:result \
  -device intel-iommu,intremap=on,caching-mode=on \
  -device pcie-root-port,id=port1,chassis=1 -device pcie-root-port,id=port2,chassis=2 \
  -device pcie-root-port,id=port3,chassis=3 "$@" -device virtio-rng-pci \
  -drive file=root.img,format=raw,if=virtio,cache=unsafe \
  -drive "file=$kernel/modules.squashfs,format=raw,if=virtio,readonly=on" \
  -kernel "$kernel/vmlinux" -initrd initramfs.cpio \
  -append "console=ttyS0 loglevel=3 panic=-1 intel_iommu=on $options"
grep -q '^passed' result || { echo "error: failed after $(($(date +%s) - begun)) s" >&2; exit 1; }
echo "== passed in $(($(date +%s) - begun)) s"
