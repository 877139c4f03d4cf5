#!/bin/sh
# Copies the machine's CDI spec for the node's pod, in which the machine's files are under ROOT.
#
#   find-gpus.sh ROOT OUTPUT [FUNCTIONS]
#
# FUNCTIONS is the text of setup.sh and process.sh. With it, a machine that has a GPU but no spec first
# gets whatever it lacks of the driver and the spec.
set -eu
root=$1 output=$2 functions=${3:-}

copy_spec() {
  for spec in run/cdi/nvidia.yaml run/cdi/nvidia.json run/cdi/amd.json etc/cdi/nvidia.yaml etc/cdi/nvidia.json etc/cdi/amd.json; do
    [ -e "$root/$spec" ] || continue
    sed -E "s|(hostPath\"?: *[\"']?)/|\\1$root/|g" "$root/$spec" >"$output" || exit
    return 0
  done
  return 1
}

has_gpu() {
  for device in "$root"/sys/bus/pci/devices/*; do
    case $(cat "$device/vendor" "$device/class" 2>/dev/null | tr '\n' ' ') in
      '0x10de 0x03'* | '0x1002 0x03'* | '0x1002 0x12'*) return 0 ;;
    esac
  done
  return 1
}

# The machine's systemd runs the installation, so that it has the machine's network and is not bound by
# the pod's limits. The unit's fixed name keeps a restarted pod from starting a second one.
install_driver() {
  echo "this machine has a GPU, but no CDI spec: installing what it lacks" >&2
  printf '%s\nprepare_gpus\n' "$functions" |
    chroot "$root" systemd-run --quiet --wait --pipe --collect --unit=towline-gpu-setup /bin/sh -s
}

if copy_spec; then exit; fi
if ! has_gpu; then
  echo 'devices: []' >"$output"
  exit
fi
if [ -n "$functions" ] && [ -x "$root/usr/bin/apt-get" ] && install_driver && copy_spec; then exit; fi

# An operator may still be installing the driver, so the failure makes Kubernetes try again.
echo "error: this machine has a GPU, but no CDI spec in /etc/cdi or /run/cdi" >&2
echo "hint: use a machine image with the driver, and run: nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml" >&2
exit 1
