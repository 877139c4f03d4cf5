#!/bin/sh
# Installs the cargo tools that `make test` needs, at pinned versions, if they are missing. With the
# argument `dist`, installs those of `make dist`.
set -eu
case "${1:-}" in
  dist) tool=deb version=3.8.0 profile=release ;;
  # Unoptimised, nextest builds in half the time, and it mostly waits for the tests anyway.
  *) tool=nextest version=0.9.143 profile=dev ;;
esac
if ! cargo "$tool" --version >/dev/null 2>&1; then
  echo "installing cargo-$tool $version (once; some minutes)" >&2
  CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false \
    cargo install --quiet --locked --profile "$profile" "cargo-$tool" --version "$version"
fi
