#!/bin/sh
# Downloads the Debian 12 kernel packages that `make test-kernels` boots, unless the folder has them.
#
#   tests/setup/kernels.sh FOLDER      writes cloud.deb, generic.deb and backport.deb
set -eu
mkdir -p "$1"
cd "$1"
for pair in cloud:linux-image-cloud-amd64 generic:linux-image-amd64 backport:linux-image-6.12-cloud-amd64; do
  file="${pair%%:*}.deb" meta="${pair#*:}"
  [ ! -e "$file" ] || continue
  package=$(LC_ALL=C apt-cache depends "$meta" | sed -n 's/^ *Depends: \(linux-image-.*\)/\1/p')
  if [ -z "$package" ]; then
    echo "error: apt does not know $meta; it is in Debian 12 and its security updates" >&2
    exit 1
  fi
  echo "downloading $package" >&2
  apt-get download -qq -o "APT::Sandbox::User=$(id -un)" "$package"
  mv "${package}"_*.deb "$file"
done
