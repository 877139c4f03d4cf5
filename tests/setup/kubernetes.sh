#!/bin/sh
# Installs Kubernetes, Helm, a container runtime and the systems of Towline's images into a cache
# directory, if they are missing, and prints that directory. Debian's packages are only unpacked, so
# they start no service and replace no Docker.
set -eu
here=$(cd "$(dirname "$0")" && pwd)
version=1.34.3
packages="kubernetes-server=$version kubernetes-node=$version kubernetes-client=$version kubernetes-helm=4.2.0 etcd=3.4.16 coredns=1.8.4"
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-kubernetes"
mkdir -p "$dir"
exec 9>"$dir/lock"
flock 9
if [ "$(cat "$dir/versions" 2>/dev/null)" != "$packages" ]; then
  echo "installing $packages" >&2
  rm -rf "$dir/conda" "$dir/debian"
  # shellcheck disable=SC2086
  micromamba create --yes --quiet --prefix "$dir/conda" --override-channels --channel conda-forge $packages >&2
  mkdir "$dir/debian"
  (cd "$dir/debian" && apt-get download -qq -o APT::Sandbox::User=root containerd runc containernetworking-plugins >&2)
  for package in "$dir"/debian/*.deb; do dpkg-deb --extract "$package" "$dir/debian"; done
  echo "$packages" >"$dir/versions"
fi
recipe="$here/../../packaging/images/base.sh"
if ! cmp -s "$recipe" "$dir/recipe"; then
  for name in control-plane node; do "$recipe" $name "$dir/$name.tar"; done
  cp "$recipe" "$dir/recipe"
fi
echo "$dir"
