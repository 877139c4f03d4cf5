#!/bin/sh
# Installs Syft, Grype, cosign and oras into a cache directory, if they are missing, and prints that
# directory. The programs end up in its `bin`. `packages.sh test` installs docker-registry.
#
#   tests/setup/supply-chain.sh          the programs
#   tests/setup/supply-chain.sh image    also debian.tar, an image with dpkg, pip and npm, and with
#                                        packages to install in /packages. Needs root and `npm`.
set -eu
# node-agent/scanner/src/programs.rs pins the same versions of Syft and Grype.
packages="syft=1.44.0 grype=0.110.0 cosign=3.0.4 oras=1.2.3"

dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-supply-chain"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
if [ "$(cat "$dir/versions" 2>/dev/null)" != "$packages" ]; then
  if ! command -v micromamba >/dev/null; then
    echo "error: installing $packages from conda-forge needs micromamba, which is not on the PATH" >&2
    echo "hint: follow \"Micromamba Installation\" in the Mamba documentation; it is one static binary" >&2
    exit 1
  fi
  echo "installing $packages" >&2
  rm -rf "${dir:?}/packages" "${dir:?}/bin"
  # The programs are static.
  # shellcheck disable=SC2086
  micromamba create --yes --quiet --no-deps --prefix "$dir/packages" \
    --override-channels --channel conda-forge $packages >&2
  ln -s packages/bin "$dir/bin"
  echo "$packages" >"$dir/versions"
fi

npm=npm@10.9.2 wheels="flask==3.1.0 six==1.16.0" modules="debug@4.4.0 ms@2.1.3 @colors/colors@1.6.0"
if [ "${1:-}" = image ] && [ "$(cat "$dir/image-versions" 2>/dev/null)" != "$npm $wheels $modules" ]; then
  echo "building a Debian image with pip and npm" >&2
  work=$(mktemp -d "$dir/work.XXXXXX")
  trap 'rm -rf --one-file-system "$work"' EXIT
  root=$work/root
  mirror=$(apt-get indextargets --format '$(COMPONENT) $(REPO_URI)' 'Created-By: Packages' 'Label: Debian' |
    sed -n 's/^main //p' | head -n 1)
  PATH="$PATH:/usr/sbin:/sbin" mmdebstrap --quiet --variant=essential --include=python3-pip,nodejs,hello \
    --dpkgopt=force-unsafe-io bookworm "$root" "$mirror" >&2
  npm install --global --prefix "$root/usr/local" --silent --no-audit --no-fund "$npm" >&2
  # shellcheck disable=SC2086
  /usr/bin/python3 -m pip download --quiet --only-binary=:all: --python-version=3.11 --dest "$root/packages" $wheels >&2
  # shellcheck disable=SC2086
  npm pack --silent --pack-destination "$root/packages" $modules >/dev/null
  tar --create --numeric-owner --exclude='./dev/*' --file="$work/layer.tar" --directory="$root" .
  cat >"$work/config.json" <<JSON
{"architecture":"amd64","os":"linux","config":{"Env":["PATH=/usr/local/bin:/usr/sbin:/usr/bin"]},
 "rootfs":{"type":"layers","diff_ids":["sha256:$(sha256sum <"$work/layer.tar" | cut -c1-64)"]}}
JSON
  echo '[{"Config":"config.json","Layers":["layer.tar"]}]' >"$work/manifest.json"
  tar --create --file="$dir/debian.tar" --directory="$work" manifest.json config.json layer.tar
  echo "$npm $wheels $modules" >"$dir/image-versions"
fi
echo "$dir"
