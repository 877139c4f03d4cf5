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
      image: rust:1.100-bookworm
      options: --privileged --init
      volumes:
        - /tmp
    strategy:
      matrix:
        suite: [gate, upgrade]
    env:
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
    timeout-minutes: 300
    # Debian 12's glibc is the oldest that the binaries support.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      # This runs `make dist`, and installs its files as a new user would.
      - run: make test SUITE=install/dist
        env:
          RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
          IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
      - uses: actions/upload-artifact@v4
        with:
          name: dist
          if-no-files-found: error
          path: |
            target/dist/*.tar.*
            target/dist/*.deb
            target/dist/*.oci.tar
            target/dist/*.json
            target/dist/*.tgz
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
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: dist
      - run: sha256sum --check SHA256SUMS
      - uses: sigstore/cosign-installer@v3
      - name: Publish the images with their attestations, and the chart
        env:
          IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
          REGISTRY_USER: ${{ vars.REGISTRY_USER }}
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN }}
        run: |
          version=${GITHUB_REF_NAME#v}
          printenv REGISTRY_TOKEN | docker login "${IMAGE_REPOSITORY%%/*}" --username "$REGISTRY_USER" --password-stdin
          for name in towline-control-plane towline-node; do
            skopeo copy --preserve-digests "oci-archive:$name-$version.oci.tar" "docker://$IMAGE_REPOSITORY/$name:$version"
            image="$IMAGE_REPOSITORY/$name@sha256:$(jq -r '.subject[0].digest.sha256' "$name-$version.provenance.json")"
            cosign attest --yes --type spdxjson --predicate "$name-$version.spdx.json" "$image"
            jq .predicate "$name-$version.provenance.json" | cosign attest --yes --type slsaprovenance1 --predicate - "$image"
          done
          helm push "towline-$version.tgz" "oci://$IMAGE_REPOSITORY/charts"
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes -- *
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
