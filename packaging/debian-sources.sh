# Sourced by the scripts that build images from Debian's packages.
release=trixie

mirror() {
  apt-get indextargets --format '$(COMPONENT) $(REPO_URI)' 'Created-By: Packages' "Label: $1" 2>/dev/null |
    sed -n 's/^main //p' | head -n 1
}

# install_debian OUTPUT.tar [MMDEBSTRAP_OPTION]...
install_debian() (
  fail() { echo "error: $*" >&2 && exit 2; }
  output=$1
  shift
  command -v mmdebstrap >/dev/null || fail "mmdebstrap is missing: install the package mmdebstrap"
  main=${DEBIAN_MIRROR:-$(mirror Debian)} security=${DEBIAN_SECURITY_MIRROR:-$(mirror Debian-Security)}
  [ -n "$main" ] && [ -n "$security" ] || fail "set DEBIAN_MIRROR and DEBIAN_SECURITY_MIRROR"
  deb="deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]"
  mmdebstrap --quiet --variant=essential --skip=output/dev "$@" \
    --customize-hook='rm -f "$1/etc/hostname" "$1/etc/resolv.conf"' \
    "$release" "$output" "$deb $main $release main" "$deb $security $release-security main"
)
