name: Gate
on: [push, pull_request]

permissions:
  contents: read

concurrency:
  group: gate-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    # The tests create namespaces and mounts, and need a first process that reaps orphans.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
      # The helper's tests need idmapped mounts, which the container's overlayfs lacks.
      volumes:
        - /tmp
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - run: make test
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: test-reports
          path: target/test-reports

  ubuntu:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - run: sudo apt-get update && sudo apt-get install -y qemu-system-x86 squashfs-tools e2fsprogs kmod
      - run: sudo setfacl -m "u:$USER:rw" /dev/kvm
      - run: cargo install --locked --debug --path packaging
      - run: tests/system/hosts/readme.sh

  containers:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - image: fedora:latest
            install: dnf install -y git gcc glibc-static rustup util-linux qemu-system-x86-core squashfs-tools e2fsprogs kmod
            rust: rustup-init -y --default-toolchain none && . ~/.cargo/env
          - image: archlinux:latest
            install: pacman -Syu --noconfirm git base-devel rustup qemu-system-x86 squashfs-tools e2fsprogs kmod
            rust: export PATH=~/.cargo/bin:$PATH
    container:
      image: ${{ matrix.image }}
      options: --privileged --init
    steps:
      - run: ${{ matrix.install }}
      - uses: actions/checkout@v5
      - run: useradd --create-home dev && chown -R dev .
      - run: su dev --command "$SCRIPT"
        env:
          SCRIPT: ${{ matrix.rust }} && cargo install --locked --debug --path packaging && tests/system/hosts/readme.sh

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: Swatinem/rust-cache@v2
      - run: make check-client
