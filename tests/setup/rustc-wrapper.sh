#!/usr/bin/env bash
# Cargo compiles the workspace's own crates through this script (.cargo/config.toml). In a debug build it
# runs clippy, which lints a crate while it compiles it, so that `make lint` compiles nothing again.
# Every other build uses plain rustc, and so do the older releases of the upgrade tests.
# It needs bash, because dash drops variables such as CARGO_BIN_EXE_towline-simulator.
case "$*" in
  *"--out-dir "*/releases/.build.*) ;;
  *"--out-dir "*/debug/build/*)
    ! command -v clippy-driver >/dev/null || exec clippy-driver "$@" ;;
esac
exec "$@"
