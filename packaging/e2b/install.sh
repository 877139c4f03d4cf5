#!/bin/sh
# Turns a system of Debian into one of E2B's default templates. It runs as root inside that system.
#
#   install.sh base                  on Debian
#   install.sh code-interpreter-v1   on the result of that
#   install.sh packages TEMPLATE     prints the packages that a template adds, and changes nothing
set -euf
PATH="$PATH:/usr/sbin:/sbin"

packages() {
  case $1 in
    base)
      echo adduser build-essential ca-certificates curl git iproute2 jq less netbase nodejs npm passwd procps \
        python-is-python3 python3 python3-pip python3-venv sudo unzip wget xz-utils
      ;;
    code-interpreter-v1)
      echo python3-bs4 python3-ipykernel python3-jupyter-client python3-matplotlib python3-openpyxl python3-pandas \
        python3-requests python3-scipy python3-seaborn python3-sklearn python3-sympy python3-tornado
      ;;
    *) echo "name a template: base or code-interpreter-v1" >&2 && exit 2 ;;
  esac
}

[ "$1" != packages ] || { packages "$2" && exit; }
wanted=$(packages "$1")
# shellcheck disable=SC2086 # The list is split into its packages.
if ! dpkg --status $wanted >/dev/null 2>&1; then
  apt-get update >&2
  DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
    --option Dpkg::Options::=--force-unsafe-io $wanted >&2
  apt-get clean
fi

if [ "$1" = base ]; then
  # As on E2B, `user` may do anything, and pip installs without a virtual environment.
  id user >/dev/null 2>&1 || useradd --create-home --shell /bin/bash --groups sudo user
  chmod 755 /home/user
  printf 'Defaults !fqdn\nuser ALL=(ALL:ALL) NOPASSWD: ALL\n' >/etc/sudoers.d/user
  [ -e /etc/pip.conf ] || printf '[global]\nbreak-system-packages = true\nroot-user-action = ignore\n' >/etc/pip.conf
  # The OpenAI Agents SDK works in this directory.
  install --directory --owner=user --group=user /workspace
else
  # Otherwise the first plot of each sandbox would build the cache of fonts.
  HOME=/home/user setpriv --reuid=user --regid=user --clear-groups python3 -c 'import matplotlib.font_manager'
fi
