# Repacks Debian 12's cloud kernel as other distributions ship theirs: in a merged /usr, with the image
# beside its modules, and with other compressions. Only the modules that the test loads are kept.
#
#   repack.sh CLOUD.deb ROOT KERNEL_COMPRESSOR MODULE_COMPRESSOR
set -eu
dpkg-deb -x "$1" "$2/deb"
cd "$2"
release=$(ls deb/lib/modules)
tree="usr/lib/modules/$release"
mkdir -p "$tree/kernel"
cp "deb/lib/modules/$release"/modules.* "$tree"
(cd "deb/lib/modules/$release/kernel" &&
  cp -r --parents drivers/virtio drivers/block/virtio_blk.ko drivers/char drivers/net/tun.ko \
    drivers/net/veth.ko net/vmw_vsock net/ipv4/*_diag.ko fs/squashfs fs/overlayfs fs/fuse "$OLDPWD/$tree/kernel")
find "$tree" -name '*.ko' -exec $4 {} +

# The boot header has the payload's offset and length at 0x248. The payload ends with its unpacked size.
image="deb/boot/vmlinuz-$release"
number() { od -An -j "$1" -N "$2" -t "u$2" "$image" | tr -d ' '; }
start=$((($(number 497 1) + 1) * 512 + $(number 584 4)))
length=$(number 588 4)
tail -c +$((start + 1)) "$image" | head -c "$length" > old
head -c -4 old | lz4 -dc | $3 > new
case "$3" in gzip*) ;; *) tail -c 4 old >> new ;; esac
head -c "$start" "$image" | cat - new > "$tree/vmlinuz"
perl -e 'print pack("V", -s "new")' | dd of="$tree/vmlinuz" bs=1 seek=588 conv=notrunc status=none
rm -r deb old new
echo "$release"
