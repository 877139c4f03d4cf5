#!/bin/sh
# Builds images for the tests of containers from Debian 13's packages, as `docker save` archives that
# `tow image import` and `docker load` both read. Prints the folder that caches them. Needs root.
#
#   tests/setup/container-images.sh IMAGE...
#
#   busybox     busybox alone
#   docker      dockerd, its CLI, Buildx and Compose, with the user `app` (1000)
#   podman      Podman and Buildah, with the same user
#   postgres    PostgreSQL with an empty cluster in a volume, which trusts every client
#   curl        curl, for TLS inside a container
set -eu
PATH="$PATH:/usr/sbin:/sbin"
release=trixie
cache=${TOWLINE_CONTAINER_IMAGES:-${XDG_CACHE_HOME:-$HOME/.cache}/towline-containers}
version=$(sha256sum <"$0" | cut -c1-16)

# Unpacks packages and their dependencies into $1. No maintainer script runs.
extract() {
  mirror=$(apt-get indextargets --format '$(COMPONENT) $(REPO_URI)' 'Created-By: Packages' 'Label: Debian' |
    sed -n 's/^main //p' | head -n 1)
  mmdebstrap --quiet --variant=extract --include="base-files,libc-bin,$2" "$release" "$1" \
    "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $release main"
  (cd "$1" && rm -rf usr/share/doc usr/share/man usr/share/locale usr/lib/*/gconv var/cache/* var/lib/apt dev/* etc/resolv.conf)
}

# Adds busybox, its applets where no program has the name, and users to the root in $1.
add_basics() {
  mkdir -p "$1/usr/bin" "$1/etc" "$1/root" "$1/home/app" "$1/tmp"
  [ -e "$1/bin" ] || ln -s usr/bin "$1/bin"
  cp "$(command -v busybox)" "$1/usr/bin/busybox"
  for applet in $(busybox --list); do
    # The images have no modprobe, like most real ones.
    case $applet in modprobe | insmod) continue ;; esac
    [ -e "$1/usr/bin/$applet" ] || [ -e "$1/usr/sbin/$applet" ] || ln -sf busybox "$1/usr/bin/$applet"
  done
  printf 'root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n' >"$1/etc/passwd"
  printf 'root:x:0:\napp:x:1000:\n' >"$1/etc/group"
  chown 1000:1000 "$1/home/app"
  chmod 1777 "$1/tmp"
}

# Does the work of the maintainer scripts of base-files, iptables and ca-certificates in the root in $1.
configure() {
  for tool in iptables ip6tables; do
    for suffix in "" -save -restore; do ln -sf xtables-nft-multi "$1/usr/sbin/$tool$suffix"; done
  done
  rm -rf "$1/var/run" && ln -s /run "$1/var/run"
  mkdir -p "$1/etc/ssl/certs"
  cat "$1"/usr/share/ca-certificates/mozilla/*.crt >"$1/etc/ssl/certs/ca-certificates.crt"
}

# copy_programs FROM TO PROGRAM...: copies programs with the libraries that they load.
copy_programs() {
  from=$1 to=$2
  shift 2
  for program in "$@"; do
    for file in "$program" $(chroot "$from" /lib64/ld-linux-x86-64.so.2 --list "$program" | grep -o '/[^ ]*'); do
      install -D "$from$file" "$to$file"
    done
  done
}

build_busybox() { add_basics "$root"; }

build_docker() {
  extract "$root" docker.io,docker-cli,docker-buildx,docker-compose,ca-certificates
  rm -f "$root"/usr/bin/ctr "$root"/usr/bin/containerd-shim "$root"/usr/bin/containerd-shim-runc-v1
  add_basics "$root"
  configure "$root"
}

build_podman() {
  extract "$root" podman,buildah,crun,nftables,iptables,aardvark-dns,passt,ca-certificates
  add_basics "$root"
  configure "$root"
}

build_curl() {
  extract "$work/full" curl
  copy_programs "$work/full" "$root" /usr/bin/curl
  add_basics "$root"
}

build_postgres() {
  extract "$work/full" postgresql-17
  bin=/usr/lib/postgresql/17/bin data=/var/lib/postgresql/data
  add_basics "$work/full"
  touch "$work/full/dev/null" && chmod 666 "$work/full/dev/null"
  install -d -o 1000 -g 1000 -m 700 "$work/full$data"
  chroot --userspec=1000:1000 "$work/full" $bin/initdb --pgdata=$data --username=postgres --auth=trust \
    --no-locale --no-sync --wal-segsize=1 --set=dynamic_shared_memory_type=mmap --set=shared_buffers=16MB \
    --set='listen_addresses=*' --set=unix_socket_directories=/tmp --set=timezone=GMT --set=log_timezone=GMT >/dev/null
  echo 'host all all all trust' >>"$work/full$data/pg_hba.conf"
  copy_programs "$work/full" "$root" $bin/postgres $bin/psql $bin/pg_isready
  (cd "$work/full" && cp -a --parents .$data ./usr/share/postgresql/17/timezonesets ./usr/share/zoneinfo/Etc "$root")
  add_basics "$root"
  mkdir "$root/usr/lib/postgresql/17/lib"
  for program in postgres psql pg_isready; do ln -s "$bin/$program" "$root/usr/bin/"; done
  config='"User":"app","Cmd":["postgres","-D","'$data'"],"StopSignal":"SIGINT","Volumes":{"'$data'":{}}'
}

# Writes the archive of the image $1 from $root and $config.
pack() {
  tar --create --numeric-owner --file="$work/layer.tar" --directory="$root" .
  layer=$(sha256sum "$work/layer.tar" | cut -d' ' -f1)
  cat >"$work/config.json" <<JSON
{"architecture":"amd64","os":"linux","rootfs":{"type":"layers","diff_ids":["sha256:$layer"]},
 "history":[{"created_by":"container-images.sh"}],
 "config":{"Env":["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],$config}}
JSON
  echo "[{\"Config\":\"config.json\",\"RepoTags\":[\"$1:latest\"],\"Layers\":[\"layer.tar\"]}]" >"$work/manifest.json"
  tar --create --file="$work/image.tar" --directory="$work" manifest.json config.json layer.tar
  mv "$work/image.tar" "$cache/$1.tar"
}

mkdir -p "$cache"
for image in "$@"; do
  (
    flock 9
    [ "$(cat "$cache/$image.version" 2>/dev/null)" != "$version" ] || exit 0
    echo "building the image $image" >&2
    work=$(mktemp -d "$cache/work.XXXXXX")
    trap 'rm -rf "$work"' EXIT
    root=$work/root config='"Cmd":["sh"]'
    "build_$image" >&2
    pack "$image"
    echo "$version" >"$cache/$image.version"
  ) 9>"$cache/$image.lock"
done
echo "$cache"
