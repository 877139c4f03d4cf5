# Sourced by run.sh. Writes the emulated machine's files into the current directory, from this
# machine's programs.

# Copies the program $2 into the tree $1, with its libraries. $3 is its path there.
add_program() {
  from=$(command -v "$2") || { echo "error: $2 is not installed" >&2; exit 1; }
  to="$1${3:-/usr/bin/${2##*/}}"
  mkdir -p "${to%/*}"
  cp --remove-destination "$from" "$to"
  for library in $(ldd "$from" 2>/dev/null | grep -o '/[^ ]*'); do
    [ -e "$1$library" ] || install -D "$library" "$1$library"
  done
}

# Creates the tree $1 with busybox.
add_busybox() {
  mkdir -p "$1/usr/bin" "$1/etc" "$1/dev" "$1/proc" "$1/sys" "$1/run" "$1/tmp" "$1/mnt"
  ln -s usr/bin "$1/bin"
  add_program "$1" busybox
  for applet in $(busybox --list | grep -vx busybox); do ln -s busybox "$1/usr/bin/$applet"; done
}

write_initramfs() {
  add_busybox initramfs
  cp -r "$kernel/modules" initramfs/modules
  cat > initramfs/init <<'END'
#!/bin/sh
mount -t devtmpfs dev /dev
for module in $(cat /modules/order); do insmod "/modules/$module"; done
mount -t ext4 /dev/vda /mnt && exec switch_root /mnt /bin/sh /opt/vfio/init.sh
END
  chmod +x initramfs/init
  (cd initramfs && find . | cpio --quiet -o -H newc) > initramfs.cpio
}

# Writes the OCI layout $1: busybox and the C library, which nvidia-smi needs.
write_image() {
  add_busybox image
  add_program image dash
  for library in libm.so.6 libdl.so.2 libpthread.so.0 librt.so.1; do
    cp "/lib/x86_64-linux-gnu/$library" image/lib/x86_64-linux-gnu/
  done
  mkdir -p "$1/blobs/sha256"
  layout="$1"
  # Stores its input as a blob of the type $1, and prints the descriptor.
  blob() {
    cat > blob
    digest=$(sha256sum < blob | cut -d ' ' -f 1)
    jq -cn --arg type "application/vnd.oci.image.$1" --arg digest "sha256:$digest" \
      --argjson size "$(wc -c < blob)" '{mediaType: $type, $digest, $size}'
    mv blob "$layout/blobs/sha256/$digest"
  }
  layer=$(tar -C image --owner=0 --group=0 --mode=go+rX -c . | blob layer.v1.tar)
  config=$(echo "$layer" | jq '{architecture: "amd64", os: "linux", config: {},
    rootfs: {type: "layers", diff_ids: [.digest]}}' | blob config.v1+json)
  manifest=$(echo "{\"schemaVersion\": 2, \"config\": $config, \"layers\": [$layer]}" |
    blob manifest.v1+json)
  echo "{\"schemaVersion\": 2, \"manifests\": [$manifest]}" > "$1/index.json"
  echo '{"imageLayoutVersion": "1.0.0"}' > "$1/oci-layout"
}

write_root() {
  add_busybox root
  # Busybox's shell would run its own mke2fs and setpriv.
  add_program root dash /usr/bin/sh
  for program in qemu-system-x86_64 mke2fs mksquashfs setpriv jq; do add_program root $program; done
  for program in tow towline-control-plane towline-node-agent towline-node-helper \
    towline-guest-agent-static; do
    add_program root "$bin/$program"
  done
  mkdir -p root/usr/share/qemu root/lib/modules root/opt/vfio root/home/user/.cache/towline/kernels
  for file in bios-microvm.bin pvh.bin kvmvapic.bin; do
    cp "$(qemu-system-x86_64 -L help | while read -r dir; do ls "$dir/$file" 2>/dev/null || :; done | head -n 1)" \
      root/usr/share/qemu/
  done
  install -D /usr/share/seabios/bios-microvm.bin root/usr/share/seabios/bios-microvm.bin
  cp /etc/mke2fs.conf root/etc/
  cp -r "$kernel" "$cache/kernels/current" root/home/user/.cache/towline/kernels/
  cp "$here/init.sh" "$here/node.sh" "$here/parts.sh" root/opt/vfio/
  write_image root/opt/vfio/image
}
