#!/bin/sh
# Builds a hardened base in the current Towline project, like `tow image build-base`, but installs
# its packages on this machine. The cluster then needs no network. The images have no provenance.
#
#   build.sh RECIPE [FLAG]...            download, import as hardened-RECIPE:dev and debian-RECIPE:full,
#                                        and harden as hardened-RECIPE with these further flags
#   build.sh --download-once RECIPE      only download, unless an earlier download exists
#   build.sh --offline RECIPE [FLAG]...  use the last download
#
# The recipe `debian` is the plain system from which the others start. It can only be downloaded.
#
# Needs mmdebstrap, and root or user namespaces. DEBIAN_MIRROR and DEBIAN_SECURITY_MIRROR override
# the mirrors of this machine's apt, NODE_MIRROR the source of Node.js, and NPM_REGISTRY that of Yarn.
# NODE_RELEASE, such as v26.15.1, replaces the newest release of Node.js.
set -euf
here=$(cd "$(dirname "$0")" && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/towline-bases
. "$here/../debian-sources.sh"
fail() { echo "error: $*" >&2 && exit 2; }

step=all
case ${1:-} in --download-once | --offline) step=${1#--} && shift ;; esac
name=${1:-}
if [ ! -f "$here/$name/recipe.sh" ] && [ "$step $name" != "download-once debian" ]; then
  fail "name a recipe: static, glibc, python, node, java or postgres"
fi
shift
mkdir -p "$cache"
work=$(mktemp -d "$cache/work.XXXXXX")
trap 'rm -rf "$work"' EXIT

# pack NAME CONFIG: turns $work/layer.tar into a `docker save` archive in the cache.
pack() {
  cat >"$work/config.json" <<JSON
{"architecture":"$(dpkg --print-architecture)","os":"linux",
 "rootfs":{"type":"layers","diff_ids":["sha256:$(sha256sum "$work/layer.tar" | cut -d' ' -f1)"]},
 "history":[{"created_by":"mmdebstrap $release $1"}],"config":$2}
JSON
  echo '[{"Config":"config.json","Layers":["layer.tar"]}]' >"$work/manifest.json"
  tar --create --file="$work/image.tar" --directory="$work" manifest.json config.json layer.tar
  mv "$work/image.tar" "$cache/$1.tar"
}

# All recipes share this stage. It may be old, because install.sh upgrades it.
download_debian_once() {
  if [ -f "$cache/debian.tar" ]; then return; fi
  echo "installing Debian $release" >&2
  install_debian "$work/layer.tar" --variant=minbase --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*/*' \
    --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-include=/usr/share/doc/*/copyright'
  pack debian '{"Env":["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"],"Cmd":["bash"]}'
}

# Runs install.sh in a chroot, with this machine's resolver and certificates.
download() {
  download_debian_once
  echo "installing the recipe $name" >&2
  tar --extract --to-stdout --file="$cache/debian.tar" layer.tar >"$work/debian.tar"
  cp -R "$here" "$work/recipes"
  cp "${SSL_CERT_FILE:-/etc/ssl/certs/ca-certificates.crt}" "$work/recipes/certificates.pem"
  chmod -R a+rX "$work/recipes"

  export DEBIAN_MIRROR="${DEBIAN_MIRROR:-$(mirror Debian)}"
  export DEBIAN_SECURITY_MIRROR="${DEBIAN_SECURITY_MIRROR:-$(mirror Debian-Security)}"
  install="env -u APT_CONFIG TMPDIR=/tmp SSL_CERT_FILE=/tmp/recipes/certificates.pem /tmp/recipes/install.sh $name"
  (cd "$work" && mmdebstrap --quiet --variant=custom --skip=update,output/dev,cleanup/run \
    --setup-hook='tar-in debian.tar /' --setup-hook='copy-in recipes /tmp' \
    --customize-hook='cat /etc/resolv.conf >"$1/etc/resolv.conf" && cat /etc/hosts >"$1/etc/hosts"' \
    --customize-hook="chroot \"\$1\" $install >\"\$1/tmp/description\"" \
    --customize-hook='download /tmp/description description' \
    --customize-hook='rm "$1/etc/resolv.conf" "$1/etc/hosts"' '' layer.tar </dev/null) ||
    fail "the recipe $name could not be installed"

  pack "$name" "$(sed -n 's/^config //p' "$work/description")"
  mv "$work/description" "$cache/$name.description"
}

# Prints the values of a key in the output of install.sh.
described() {
  sed -n "s/^$1 //p" "$cache/$name.description"
}

is_downloaded() {
  [ -f "$cache/$name.tar" ] && [ -f "$cache/$name.description" ]
}

case "$step $name" in
  "download-once debian") download_debian_once; exit ;;
  download-once*) if ! is_downloaded; then download; fi; exit ;;
  offline*) is_downloaded || fail "nothing is downloaded: run $0 --download-once $name" ;;
  *) download ;;
esac

cp -R "$here/$name/test" "$work/test"
for program in $(described borrow); do
  tar --extract --to-stdout --file="$cache/$name.tar" layer.tar |
    tar --extract --directory="$work/test" --transform='s|.*/||' ".$program"
done
case " $* " in *" --user"[\ =]*) ;; *) set -- "$@" --user "$(described user)" ;; esac
for path in $(described keep); do set -- "$@" --keep "$path"; done

tow image import "$cache/$name.tar" "hardened-$name:dev" >/dev/null
tow image tag "hardened-$name:dev" "debian-$name:full" >/dev/null
# A recipe lists all that its base offers, so every other file can go.
tow image harden "debian-$name:full" "hardened-$name" --remove-untested-files \
  --test "$(described test)" --test-files "$work/test" "$@"
