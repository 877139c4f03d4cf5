# Sourced by tests that need whole machines: Debian roots, booted with systemd in containers and
# joined by a bridge. Needs root. Call `machines_root` with a network, and the rest in a network
# namespace of the test's own (offline.sh), with $work set to a scratch directory.

machine_packages=systemd,systemd-sysv,dbus,cloud-init,openssh-server,sudo,iproute2,procps,curl
machine_packages=$machine_packages,qemu-system-x86,squashfs-tools,e2fsprogs,kmod,ca-certificates,busybox-static

machines_release() { (. /etc/os-release && echo "$VERSION_CODENAME"); }
machines_mirror() {
  apt-get indextargets --format '$(CODENAME) $(COMPONENT) $(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' |
    sed -n "s/^$(machines_release) main //p" | head -n 1
}

# machines_root ROOT [RELEASE]: builds a root file system, unless it exists.
machines_root() {
  [ "$(cat "$1/etc/towline-test-packages" 2>/dev/null)" != "$machine_packages" ] || return 0
  echo "building a Debian root in $1" >&2
  rm -rf "$1"
  mkdir -p "$(dirname "$1")"
  mmdebstrap --quiet --variant=apt --include="$machine_packages" "${2:-$(machines_release)}" "$1" "$(machines_mirror)"
  # The machines are offline, and cloud-init reads only its local seed.
  rm -f "$1"/etc/apt/sources.list "$1"/etc/apt/sources.list.d/* "$1"/etc/resolv.conf
  printf 'datasource_list: [NoCloud]\nnetwork: {config: disabled}\nssh_deletekeys: false\ncloud_config_modules: [runcmd]\n' \
    >"$1/etc/cloud/cloud.cfg.d/99-test.cfg"
  touch "$1/etc/cloud/cloud-init.disabled"
  echo "$machine_packages" >"$1/etc/towline-test-packages"
}

# Creates the bridge. This side of it is 10.74.0.1.
machines_network() {
  ip link add machines type bridge
  ip address add 10.74.0.1/24 dev machines
  ip link set machines up
}

# machine_create NAME ROOT: copies the root to $work/NAME.
machine_create() {
  cp -a --reflink=auto "$2" "$work/$1"
  echo "$1" >"$work/$1/etc/hostname"
  echo "127.0.0.1 localhost $1" >"$work/$1/etc/hosts"
}

# machine_boot NAME ADDRESS
machine_boot() {
  touch "$work/$1.net"
  unshare --net="$work/$1.net" true
  ip link add "to-$1" type veth peer name eth0 netns "$work/$1.net"
  ip link set "to-$1" master machines up
  nsenter --net="$work/$1.net" sh -c "ip link set lo up && ip address add $2/24 dev eth0 && ip link set eth0 up"
  # Without systemd on the host, each container needs a cgroup made for it.
  sh -c '
    name=$1 keep=""
    shift
    if [ ! -d /run/systemd/system ]; then
      keep=--keep-unit
      for tree in /sys/fs/cgroup /sys/fs/cgroup/systemd /sys/fs/cgroup/unified /sys/fs/cgroup/cpu /sys/fs/cgroup/memory /sys/fs/cgroup/pids; do
        [ ! -e "$tree/cgroup.procs" ] || { mkdir -p "$tree/$name" && echo $$ >"$tree/$name/cgroup.procs"; }
      done
    fi
    exec systemd-nspawn $keep "$@"' nspawn "towline-test-$$-$1" \
    --quiet --boot --register=no --console=passive --link-journal=no --resolv-conf=off --capability=all \
    --system-call-filter='@known' --machine="$1" --directory="$work/$1" --network-namespace-path="$work/$1.net" \
    >"$work/$1.log" 2>&1 </dev/null &
  echo $! >"$work/$1.pid"
  eventually 60 on "$1" systemctl is-active --quiet dbus.socket
  # Under cgroup v1 a container gets the controllers read-only, but the helper creates cgroups.
  on "$1" sh -c 'for tree in cpu memory pids unified; do mount -o remount,bind,rw /sys/fs/cgroup/$tree 2>/dev/null; done; true'
}

# on NAME COMMAND...: runs a command on a machine as root.
on() {
  init=$(pgrep -P "$(cat "$work/$1.pid")" -x systemd) || return
  shift
  nsenter --target "$init" --all env -i HOME=/root PATH=/usr/local/bin:/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive "$@"
}

# machine_halt NAME: shuts a machine down in order.
machine_halt() {
  kill "$(cat "$work/$1.pid")" 2>/dev/null || true
  wait "$(cat "$work/$1.pid")" || true
  ip link delete "to-$1" 2>/dev/null || true
  umount "$work/$1.net"
  rm "$work/$1.pid"
  find /sys/fs/cgroup -depth -type d -path "*/towline-test-$$-$1*" -delete 2>/dev/null || true
}

# Prints Towline's logs if $1, an exit status, is a failure. Then stops every machine.
machines_finish() {
  for file in "$work"/*.pid; do
    [ -e "$file" ] || continue
    machine=$(basename "$file" .pid)
    if [ "$1" != 0 ]; then
      echo "== $machine"
      tail -n 15 "$work/$machine.log" "$work/$machine/var/log/cloud-init-output.log" 2>/dev/null || true
      on "$machine" journalctl --no-pager --output=cat --lines=20 --unit='towline-*' || true
    fi >&2
    machine_halt "$machine"
  done
}

# Writes an OCI layout with busybox to the directory $1, for `tow image import`.
busybox_image() {
  mkdir -p "$work/busybox/bin"
  cp "$root/bin/busybox" "$work/busybox/bin/"
  for applet in sh cat echo true; do ln -sf busybox "$work/busybox/bin/$applet"; done
  tar -cf "$work/busybox.tar" -C "$work/busybox" .
  umoci init --layout "$1"
  umoci new --image "$1:latest"
  umoci raw add-layer --image "$1:latest" "$work/busybox.tar"
}
