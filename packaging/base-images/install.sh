#!/bin/sh
# Turns the Debian 13 in which it runs, as root, into the build variant of a hardened base.
#
#   install.sh RECIPE
#
# `tow image build-base` runs this in a sandbox, and build.sh in a chroot. DEBIAN_MIRROR,
# DEBIAN_SECURITY_MIRROR, NODE_MIRROR and NPM_REGISTRY replace the sources of packages. Nothing that
# stays in the system may depend on them, on the time or on the machine, so that equal packages give
# equal images.
#
# Standard output describes the result, in lines of a key and a value:
#
#   config JSON    the `config` object of both images, without the user
#   user UID:GID   the user of the runtime image
#   keep PATH      a file or tree that the runtime image has, with its libraries
#   test COMMAND   the test of the runtime image, which has the recipe's `test` folder at /tmp/test
#   borrow PATH    a program of the build variant that the test also finds in /tmp/test
set -euf
umask 022
here=$(cd "$(dirname "$0")" && pwd)
recipe=$here/${1:?name a recipe}
export DEBIAN_FRONTEND=noninteractive LC_ALL=C.UTF-8 PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
exec 3>&1 >&2

fail() {
  echo "error: $*"
  exit 1
}

# add_user NAME ID HOME SHELL
add_user() {
  groupadd --gid "$2" "$1"
  # /etc/shadow records the day on which a user was added, unless this variable names another.
  SOURCE_DATE_EPOCH=86400 useradd --no-log-init --key UID_MIN=1 --key UID_MAX=65533 \
    --uid "$2" --gid "$2" --home-dir "$3" --shell "$4" "$1"
  install -d -o "$2" -g "$2" "$3"
}

# Adds paths to the runtime image.
keep() {
  printf 'keep %s\n' "$@" >&3
}

# Prints the files of packages, without their directories and documentation.
files_of() {
  dpkg-query --listfiles "$@" | grep -Ev '^/usr/share/(doc|man|locale|lintian|gdb)/' | while read -r file; do
    if [ -f "$file" ]; then echo "$file"; fi
  done
}

# Adds the libraries that compiled programs and modules expect of every system with glibc.
keep_glibc() {
  # Programs name their loader by a path through the link /lib64 or /lib, so these must stay too.
  # shellcheck disable=SC2046
  keep $(files_of libc6 libgcc-s1 libstdc++6 | sed -n '/gconv/d; s|^/usr/lib|/lib|p')
  keep /usr/lib/locale/C.utf8
  # Scripts start with lines such as `#!/usr/bin/env node`.
  keep /usr/bin/env
}

# A recipe may replace these variables and functions.
packages='' variables='' settings='"Cmd":[]' user=65532:65532 test='' borrowed=''
image_path=$PATH language=C.UTF-8
before_packages() { :; }
after_packages() { :; }
select_runtime() { :; }

check_system() {
  if ! grep -qsx VERSION_CODENAME=trixie /etc/os-release || ! command -v apt-get >/dev/null; then
    fail "the recipes need an image of Debian 13 with apt"
  fi
  if [ -e /home/nonroot ]; then
    fail "the recipes need a plain Debian 13, but this image already has the user nonroot"
  fi
}

# The settings are temporary, so that the image keeps Debian's own sources.
configure_apt() {
  export APT_CONFIG="$work/apt.conf"
  cat >"$APT_CONFIG" <<CONF
APT::Get::Assume-Yes "true";
APT::Install-Recommends "false";
Acquire::Languages "none";
Acquire::Retries "3";
Dpkg::Use-Pty "false";
Dpkg::Options { "--force-unsafe-io"; "--force-confold"; };
quiet "1";
CONF
  if [ -n "${SSL_CERT_FILE:-}" ]; then
    echo "Acquire::https::CaInfo \"$SSL_CERT_FILE\";" >>"$APT_CONFIG"
  fi

  if [ -n "${DEBIAN_MIRROR:-}" ]; then
    deb="deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]"
    printf '%s\n' "$deb $DEBIAN_MIRROR trixie main" \
      "$deb ${DEBIAN_SECURITY_MIRROR:-${DEBIAN_MIRROR%/}-security} trixie-security main" >"$work/sources.list"
    echo "Dir::Etc { sourcelist \"$work/sources.list\"; sourceparts \"/dev/null\"; };" >>"$APT_CONFIG"
  fi
}

install_packages() {
  # apt would only warn of a source that it cannot reach, and the image would lack its patches.
  apt-get update --error-on=any
  apt-get dist-upgrade
  # shellcheck disable=SC2086
  apt-get install ca-certificates netbase tzdata libstdc++6 $packages
}

# Removes caches, and logs that have the time of the build.
clean_up() {
  apt-get clean
  find /var/lib/apt/lists -mindepth 1 -delete
  find /var/log -type f -delete
  find /etc /var/cache/debconf /var/lib/dpkg -maxdepth 1 -type f \( -name '*-' -o -name '*-old' \) -delete
  rm -rf /var/cache/ldconfig/aux-cache /root/.cache "$work"
}

describe() {
  list="\"PATH=$image_path\",\"LANG=$language\""
  for variable in $variables; do list="$list,\"$variable\""; done
  printf '%s\n' "config {\"Env\":[$list],$settings}" "user $user" "test $test" >&3
  for program in $borrowed; do echo "borrow $program" >&3; done

  keep /etc/ssl/certs /usr/share/zoneinfo /etc/localtime /etc/protocols /etc/services /var/tmp
  select_runtime
}

check_system
work=$(mktemp -d)
# apt downloads as a user of its own.
chmod 755 "$work"
# shellcheck source=/dev/null
. "$recipe/recipe.sh"

configure_apt
add_user nonroot 65532 /home/nonroot /usr/sbin/nologin
before_packages
install_packages
after_packages
clean_up
describe
