#!/bin/sh
# Installs the cargo tools that `make test` needs, at pinned versions, if they are missing. With the
# argument `dist`, installs those of `make dist`.
set -eu
case "${1:-}" in
  dist) tool=deb version=3.8.0 options="" ;;
  # Unoptimised, nextest builds in half the time, and it mostly waits for the tests anyway. Its
  # self-update would add an HTTPS client to the build.
  *) tool=nextest version=0.9.143 options="--profile dev --no-default-features --features default-no-update" ;;
esac
if ! cargo "$tool" --version >/dev/null 2>&1; then
  echo "installing cargo-$tool $version (once; some minutes)" >&2
  # shellcheck disable=SC2086
  CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false \
    cargo install --quiet --locked $options "cargo-$tool" --version "$version"
fi
