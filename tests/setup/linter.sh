#!/bin/sh
# Runs a linter, Helm or mdBook from the PATH, or else a pinned version that micromamba installs into a cache.
#
#   tests/setup/linter.sh actionlint|cargo-deny|helm|mdbook [ARGUMENT]...
set -eu
program=$1
shift
if command -v "$program" >/dev/null; then exec "$program" "$@"; fi
if ! command -v micromamba >/dev/null; then
  echo "SKIPPED: installing $program needs micromamba"
  exit 0
fi
package=$program
case $program in
  actionlint) version=1.7.12 ;;
  cargo-deny) version=0.19.0 ;;
  helm) version=4.2.0 package=kubernetes-helm ;;
  mdbook) version=0.5.2 ;;
esac
dir="${XDG_CACHE_HOME:-$HOME/.cache}/towline-lint/$program-$version"
if [ ! -x "$dir/bin/$program" ]; then
  echo "installing $program $version" >&2
  micromamba create --quiet --yes --prefix "$dir" --channel conda-forge "$package=$version" >&2
fi
exec "$dir/bin/$program" "$@"
