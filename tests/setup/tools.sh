#!/bin/sh
# Installs the cargo tools that `make test` needs, at pinned versions, if they are missing. With the
# argument `dist`, installs those of `make dist`.
set -eu
case "${1:-}" in
  dist) tool=deb version=3.8.0 ;;
  *) tool=nextest version=0.9.143 ;;
esac
if ! cargo "$tool" --version >/dev/null 2>&1; then
  echo "installing cargo-$tool $version (once; some minutes)" >&2
  cargo install --quiet --locked "cargo-$tool" --version "$version"
fi
