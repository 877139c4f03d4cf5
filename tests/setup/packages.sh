#!/bin/sh
# Installs the Debian packages that building, testing and running Towline need, if they are missing.
# Without root it uses sudo, which may ask for a password on a terminal. Otherwise it prints the packages.
#
#   tests/setup/packages.sh [PURPOSE]     also installs what a purpose needs, which may include Node.js
set -eu

if ! command -v apt-get >/dev/null; then
  echo "note: this system has no apt, so nothing is installed; \`tow doctor\` names the missing packages" >&2
  exit 0
fi

# Each entry is COMMAND:PACKAGE.
needed="qemu-system-x86_64:qemu-system-x86 mksquashfs:squashfs-tools mke2fs:e2fsprogs depmod:kmod dpkg-deb:dpkg cc:gcc curl:curl"
case "${1:-}" in
  test) needed="$needed strace:strace tmux:tmux vim.tiny:vim-tiny unsquashfs:squashfs-tools git:git busybox:busybox-static cpio:cpio ip:iproute2 ssh-agent:openssh-client rsync:rsync skopeo:skopeo umoci:umoci docker-registry:docker-registry mmdebstrap:mmdebstrap perl:perl zstd:zstd xz:xz-utils lz4:lz4 sqlite3:sqlite3 git-lfs:git-lfs tinyproxy:tinyproxy-bin openssl:openssl pgrep:procps shellcheck:shellcheck buildah:buildah socat:socat mkntfs:ntfs-3g mkfs.exfat:exfatprogs mount.exfat-fuse:exfat-fuse losetup:mount faketime:faketime mkfs.xfs:xfsprogs" ;;
  # Debian chooses the compression of the source that the demo builds.
  demo) needed="$needed bzip2:bzip2 xz:xz-utils" ;;
  policies) needed="$needed /usr/bin/javac:default-jdk-headless /usr/bin/go:golang-go xz:xz-utils" ;;
  bench-policy) needed="$needed mitmdump:mitmproxy busybox:busybox-static ip:iproute2 openssl:openssl" ;;
  dist) needed="$needed help2man:help2man dpkg-shlibdeps:dpkg-dev xz:xz-utils strip:binutils mmdebstrap:mmdebstrap umoci:umoci git:git" ;;
  kubernetes) needed="$needed iptables:iptables strip:binutils" ;;
  platforms) needed="$needed qemu-aarch64:qemu-user ruby:ruby" ;;
  machines) needed="$needed mmdebstrap:mmdebstrap systemd-nspawn:systemd-container ip:iproute2 iptables:iptables strip:binutils pgrep:procps umoci:umoci git:git ssh-agent:openssh-client" ;;
  vfio) needed="$needed busybox:busybox-static cpio:cpio jq:jq setpriv:util-linux strip:binutils" ;;
  services) needed="$needed /usr/lib/postgresql/15/bin/postgres:postgresql-15 redis-server:redis-server" ;;
  sshd) needed="$needed sshd:openssh-server" ;;
  node) needed="$needed xz:xz-utils" ;;
  differential) needed="$needed ccache:ccache make:make xz:xz-utils" ;;
  aws) needed="$needed /usr/bin/aws:awscli" ;;
  bundler) needed="$needed /usr/bin/ruby:ruby /usr/bin/bundle:ruby-bundler" ;;
  maven) needed="$needed /usr/bin/mvn:maven /usr/bin/javac:default-jdk-headless" ;;
  other-repositories) needed="$needed git-annex:git-annex hg:mercurial" ;;
  console) needed="$needed chromium:chromium xz:xz-utils" ;;
  monitoring) needed="$needed promtool:prometheus" ;;
  podman) needed="$needed podman:podman crun:crun" ;;
  bench) needed="$needed ssh:openssh-client sshd:openssh-server rsync:rsync unison:unison ocamlopt:ocaml make:make busybox:busybox-static ip:iproute2 skopeo:skopeo umoci:umoci zstd:zstd docker-registry:docker-registry buildah:buildah etcd:etcd-server" ;;
esac

missing=""
for pair in $needed; do
  PATH="$PATH:/usr/sbin:/sbin" command -v "${pair%%:*}" >/dev/null 2>&1 || missing="$missing ${pair#*:}"
done
# The network test runs the system's pip in a sandbox, and pip installs the cross linker.
case "${1:-}" in test | dist) [ -d /usr/lib/python3/dist-packages/pip ] || missing="$missing python3-pip" ;; esac
[ "${1:-}" != test ] || [ -d /usr/lib/python3/dist-packages/pytest ] || missing="$missing python3-pytest"
[ "${1:-}" != test ] || [ -d /usr/lib/python3/dist-packages/hypothesis ] || missing="$missing python3-hypothesis"
[ "${1:-}" != aws ] || [ -d /usr/lib/python3/dist-packages/boto3 ] || missing="$missing python3-boto3"
# The tests' file system that ignores case is written in Python.
[ "${1:-}" != test ] || [ -e /usr/lib/python3/dist-packages/fusepy.py ] || missing="$missing python3-fusepy"
# The differential tests create virtualenvs with pip in them, and build git's test helper. A benchmark
# builds zlib's examples.
[ "${1:-}" != differential ] || /usr/bin/python3 -c 'import ensurepip' 2>/dev/null || missing="$missing python3-venv"
case "${1:-}" in differential | bench) [ -e /usr/include/zlib.h ] || missing="$missing zlib1g-dev" ;; esac
# The differential tests serve Debian's builds of Maven's plugins from their own registry.
if [ "${1:-}" = maven ]; then
  for package in libmaven-compiler-plugin-java libmaven-resources-plugin-java libmaven-jar-plugin-java libsurefire-java junit4; do
    [ -e "/var/lib/dpkg/info/$package.list" ] || missing="$missing $package"
  done
fi
# The static guest agent needs the static C library, which comes with its headers.
[ -e /usr/lib/x86_64-linux-gnu/libc.a ] || missing="$missing libc6-dev"
[ -e /etc/ssl/certs/ca-certificates.crt ] || missing="$missing ca-certificates"
# The guest kernel is the package that this metapackage depends on, so apt needs its lists.
lists=no
apt-cache show linux-image-cloud-amd64 >/dev/null 2>&1 && lists=yes

install_node() {
  case $1 in test | policies | node | differential | console) "$(dirname "$0")/node.sh" ;; esac
}
if [ -z "$missing" ] && [ "$lists" = yes ]; then
  install_node "${1:-}"
  exit 0
fi

if [ "$(id -u)" = 0 ]; then
  as_root=""
elif sudo -n true 2>/dev/null || { command -v sudo >/dev/null && [ -t 2 ]; }; then
  as_root="sudo"
else
  echo "error: these Debian packages are missing:$missing (apt lists present: $lists)" >&2
  echo "hint: repeat this on a terminal, where sudo can ask for a password, or run as root: apt-get update && apt-get install --no-install-recommends$missing" >&2
  exit 1
fi
echo "installing${as_root:+ with sudo}:${missing:- the package lists of apt}" >&2
$as_root apt-get update -qq

# The package docker-registry would start a service that listens on all addresses. The tests start
# their own, so only its program is installed.
packages=""
for package in $missing; do
  if [ "$package" != docker-registry ]; then
    packages="$packages $package"
    continue
  fi
  download=$(mktemp -d)
  (cd "$download" && apt-get download -qq -o APT::Sandbox::User="$(id -un)" docker-registry)
  dpkg-deb --extract "$download"/*.deb "$download/files"
  $as_root install -m 755 "$download/files/usr/bin/docker-registry" /usr/local/bin/
  rm -rf "$download"
done
# shellcheck disable=SC2086
[ -z "$packages" ] || $as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends $packages >/dev/null
install_node "${1:-}"
