#!/bin/sh
# Installs the tools for the Terraform tests into a cache directory, if they are missing, and prints
# that directory. Programs end up in its `bin`, and providers in the filesystem mirror `plugins`.
#
#   tests/setup/terraform.sh              OpenTofu
#   tests/setup/terraform.sh providers    also the providers that the modules use
#   tests/setup/terraform.sh all          also Terraform, moto and the AWS CLI
set -eu
opentofu=1.11.5
terraform=1.15.5
providers="aws=6.46.0 google=7.33.0 random=3.9.0"
moto=5.2.7
awscli=1.45.11

case "${1:-}" in
  "" | providers | all) ;;
  *) echo "usage: $0 [providers|all]" >&2; exit 2 ;;
esac
dir="${TOWLINE_TERRAFORM_TOOLS:-${XDG_CACHE_HOME:-$HOME/.cache}/towline-terraform}"
mkdir -p "$dir/bin" "$dir/packages"
dir=$(cd "$dir" && pwd)
exec 9>"$dir/lock"
flock 9

# Installs version $2 of conda-forge's package $1, and sets `prefix` to its location.
conda_package() {
  prefix="$dir/packages/$1-$2"
  [ ! -e "$prefix/.complete" ] || return 0
  if ! command -v micromamba >/dev/null; then
    echo "error: installing $1 $2 from conda-forge needs micromamba, which is not on the PATH" >&2
    echo "hint: follow \"Micromamba Installation\" in the Mamba documentation; it is one static binary" >&2
    case "$1" in
      opentofu | terraform) echo "hint: or put $1 1.11 or newer on the PATH" >&2 ;;
    esac
    exit 1
  fi
  echo "installing $1 $2" >&2
  rm -rf "$prefix"
  # The programs are static, and a provider's package would pull in another Terraform.
  micromamba create --yes --quiet --no-deps --prefix "$prefix" \
    --override-channels --channel conda-forge "$1=$2" >&2
  touch "$prefix/.complete"
}

# Succeeds if the program $1 is OpenTofu or Terraform 1.11 or newer, which have ephemeral resources
# and write-only attributes.
is_recent() {
  CHECKPOINT_DISABLE=1 "$1" version 2>/dev/null | head -n 1 | grep -qE ' v(1\.(1[1-9]|[2-9][0-9])|[2-9])\.'
}

# Links the program $1 into `bin`: the one on the PATH if it will do, else version $3 of package $2.
program() {
  found=$(command -v "$1" || true)
  if [ -z "$found" ] || [ "$found" = "$dir/bin/$1" ] || ! is_recent "$found"; then
    conda_package "$2" "$3"
    found="$prefix/bin/$1"
  fi
  ln -sfn "$found" "$dir/bin/$1"
}

# Links the program $1 into `bin` from version $3 of the Python package $2, installed as $4.
python_program() {
  prefix="$dir/packages/$2-$3"
  if [ ! -e "$prefix/.complete" ]; then
    echo "installing $2 $3" >&2
    python3 -m venv --clear "$prefix" >&2
    "$prefix/bin/pip" install --quiet --disable-pip-version-check --no-compile "$4==$3" >&2
    touch "$prefix/.complete"
  fi
  ln -sfn "$prefix/bin/$1" "$dir/bin/$1"
}

program tofu opentofu "$opentofu"
if [ -n "${1:-}" ]; then
  # OpenTofu and Terraform expand a source such as `hashicorp/aws` with different hosts, and the
  # packages use Terraform's.
  echo 'provider "aws" {}' >"$dir/packages/main.tf"
  host=$("$dir/bin/tofu" -chdir="$dir/packages" providers 2>/dev/null | sed -n 's|.*provider\[\([^/]*\)/.*|\1|p')
  mkdir -p "$dir/plugins/${host:?OpenTofu did not name its default host}"
  for provider in $providers; do
    conda_package "terraform-provider-${provider%=*}" "${provider#*=}"
    cp -rlf "$prefix/plugins/." "$dir/plugins/"
    cp -rlf "$prefix"/plugins/*/. "$dir/plugins/$host/"
  done
fi
if [ "${1:-}" = all ]; then
  program terraform terraform "$terraform"
  python_program moto_server moto "$moto" "moto[server]"
  python_program aws awscli "$awscli" awscli
fi
echo "$dir"
