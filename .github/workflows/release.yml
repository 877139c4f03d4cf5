name: Release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.suite }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
      volumes:
        - /tmp
    strategy:
      matrix:
        suite: [gate, upgrade]
    env:
      CARGO_PROFILE_DEV_DEBUG: "false"
      SUITE: ${{ matrix.suite }}
    steps:
      # The upgrade suite builds earlier releases.
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - run: make test

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # Debian 12's glibc is the oldest that the binaries support.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      # This runs `make dist`, and installs its files as a new user would.
      - run: make test SUITE=install/dist
        env:
          RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          if-no-files-found: error
          path: |
            target/dist/*.tar.*
            target/dist/*.deb
            target/dist/install.sh
            target/dist/tow.rb
            target/dist/SHA256SUMS

  macos:
    needs: build
    strategy:
      matrix:
        runner: [macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
      - run: sh install.sh && ~/.local/bin/tow doctor --self-test

  publish:
    needs: [test, macos]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
      - run: sha256sum --check SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes -- *
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
