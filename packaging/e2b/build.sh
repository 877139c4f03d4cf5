#!/bin/sh
# Builds the images that E2B's SDKs start by default from Debian's packages, and imports them into the
# current Towline project. Unlike `tow e2b setup`, it runs on this machine and needs no registry.
#
#   build.sh IMAGE [PACKAGE]...             IMAGE is base or code-interpreter-v1, with further packages
#   build.sh --archive IMAGE [PACKAGE]...   print the path of its `docker save` archive, and import nothing
#
# Needs mmdebstrap, and root or user namespaces. DEBIAN_MIRROR and DEBIAN_SECURITY_MIRROR override the
# mirrors of this machine's apt. Packages are downloaded once: to update them, delete ~/.cache/towline-e2b.
set -euf
PATH="$PATH:/usr/sbin:/sbin"
here=$(cd "$(dirname "$0")" && pwd)
cache=${XDG_CACHE_HOME:-$HOME/.cache}/towline-e2b
release=trixie
fail() { echo "error: $*" >&2 && exit 2; }

import=yes
[ "${1:-}" != --archive ] || { import=no && shift; }
name=${1:-}
env='"PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin","LANG=C.UTF-8"'
case $name in
  base) templates=base ;;
  code-interpreter-v1)
    templates="base $name"
    env="$env"',"TOWLINE_START_COMMAND=exec sh /usr/local/lib/towline/serve.sh","TOWLINE_START_SNAPSHOT=1"'
    env="$env"',"TOWLINE_READY_COMMAND=curl -fs --noproxy 127.0.0.1 http://127.0.0.1:49999/health"'
    ;;
  *) fail "name an image: base or code-interpreter-v1" ;;
esac
shift
packages="$(for template in $templates; do "$here/install.sh" packages "$template"; done | tr '\n' ' ')$*"

# Runs in the new system.
setup="for template in $templates; do"' sh -c "$INSTALL" install.sh "$template"; done
rm -f /etc/hostname /etc/resolv.conf /etc/dpkg/dpkg.cfg.d/99mmdebstrap
rm -rf /usr/share/doc/* /usr/share/info/* /usr/share/locale/* /usr/share/man/*/*'
INSTALL=$(cat "$here/install.sh")
export INSTALL

mirror() {
  apt-get indextargets --format '$(COMPONENT) $(REPO_URI)' 'Created-By: Packages' "Label: $1" 2>/dev/null |
    sed -n 's/^main //p' | head -n 1
}

digest() { sha256sum | cut -c1-64; }

install_system() {
  command -v mmdebstrap >/dev/null || fail "mmdebstrap is missing: install the package mmdebstrap"
  main=${DEBIAN_MIRROR:-$(mirror Debian)} security=${DEBIAN_SECURITY_MIRROR:-$(mirror Debian-Security)}
  [ -n "$main" ] && [ -n "$security" ] || fail "set DEBIAN_MIRROR and DEBIAN_SECURITY_MIRROR"
  deb="deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]"
  echo "installing Debian $release with $packages" >&2
  SETUP=$setup mmdebstrap --quiet --variant=apt --include="$packages" --skip=output/dev --dpkgopt=force-unsafe-io \
    --customize-hook='chroot "$1" env -i PATH=/usr/sbin:/usr/bin INSTALL="$INSTALL" sh -ec "$SETUP"' \
    "$release" "$work/system.tar" "$deb $main $release main" "$deb $security $release-security main" >&2
}

# Writes the files that need no package as a layer of their own, so that a change needs no download.
own_layer() {
  add() { tar --append --file="$work/own.tar" --numeric-owner --mtime=@0 "$@"; }
  # The OpenAI Agents SDK works in this directory.
  mkdir "$work/workspace"
  add --owner=1000 --group=1000 --mode=755 --directory="$work" workspace
  [ "$name" = base ] ||
    add --owner=0 --group=0 --mode=644 --transform='s,^,usr/local/lib/towline/,' --directory="$here" interpreter.py kernel.py serve.sh
}

pack() {
  ids="\"sha256:$(digest <"$work/system.tar")\",\"sha256:$(digest <"$work/own.tar")\""
  cat >"$work/config.json" <<JSON
{"architecture":"$(dpkg --print-architecture)","os":"linux","rootfs":{"type":"layers","diff_ids":[$ids]},
 "config":{"User":"user","Env":[$env],"Cmd":["bash"]}}
JSON
  echo '[{"Config":"config.json","Layers":["system.tar","own.tar"]}]' >"$work/manifest.json"
  tar --create --file="$work/image" --directory="$work" manifest.json config.json system.tar own.tar
  mv "$work/image" "$archive"
}

mkdir -p "$cache"
exec 9>"$cache/$name.lock"
flock 9
work=$(mktemp -d "$cache/work.XXXXXX")
trap 'rm -rf "$work"' EXIT
trap 'exit 1' INT TERM
archive=$cache/$name.tar
system_version=$(echo "$release $packages $setup $INSTALL" | digest)
own_layer
version="$system_version $(echo "$env" | digest) $(digest <"$work/own.tar")"

built=$([ ! -f "$archive" ] || cat "$cache/$name.version" 2>/dev/null || true)
if [ "$built" != "$version" ]; then
  case $built in
    "$system_version "*) tar --extract --file="$archive" --directory="$work" system.tar ;;
    *) install_system ;;
  esac
  rm -f "$cache/$name.version"
  pack
  echo "$version" >"$cache/$name.version"
fi
if [ $import = yes ]; then tow image import "$archive" "$name" 9>&-; else echo "$archive"; fi
