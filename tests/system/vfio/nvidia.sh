#!/bin/sh
# Prints the path of a driver disk with NVIDIA's open modules from Debian's packages. The disk is kept
# in FOLDER until the kernel or the code that builds it changes. The packages are downloaded without
# root and never installed.
#
#   tests/system/vfio/nvidia.sh BIN_DIR FOLDER KERNEL_RELEASE
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../../setup/own-apt.sh"
code=$(cd "$here/../../../node-agent/src" && cat gpu_driver.rs gpu_driver/*.rs | cksum | cut -d ' ' -f 1)
disk="$2/nvidia-$3-$code.img"
if [ ! -e "$disk" ]; then
  echo "== downloading NVIDIA's driver (100 MB) and building the driver disk" >&2
  apt=$(mktemp -d)
  trap 'rm -rf "$apt"' EXIT
  own_apt "$apt"
  components="main contrib non-free non-free-firmware"
  for file in /etc/apt/sources.list.d/*.sources; do
    [ ! -e "$file" ] || { sed "s/^Components: main.*/Components: $components/" "$file" && echo; } \
      >> "$apt/parts/all.sources"
  done
  for file in /etc/apt/sources.list /etc/apt/sources.list.d/*.list; do
    [ ! -e "$file" ] || sed -nE "s/^(deb .*) main( .*|$)/\1 $components/p" "$file" >> "$apt/parts/all.list"
  done
  export APT_CONFIG="$apt/apt.conf"
  mkdir "$apt/packages"
  cd "$apt/packages"
  apt-get update -qq >&2
  # The libraries are often updated before the open modules, so these decide the version.
  version=$(apt-cache show --no-all-versions nvidia-open-kernel-dkms | sed -n 's/^Version: \(.*\)-.*/\1/p')
  for package in nvidia-open-kernel-dkms firmware-nvidia-gsp libcuda1 libnvidia-ml1 \
    libnvidia-ptxjitcompiler1 nvidia-smi; do
    apt-get download -qq "$package=$version-*" >&2
  done
  rm -f "$2"/nvidia-*.img
  "$1/towline-node-agent" gpu-driver build --output "$disk" . >&2
fi
echo "$disk"
