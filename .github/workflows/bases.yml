name: Hardened bases
on:
  schedule:
    - cron: "43 4 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency: hardened-bases

jobs:
  build:
    if: vars.IMAGE_REPOSITORY != ''
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
      volumes:
        - /tmp
    env:
      # The runner serves only this job, so the sandboxes need no microVM.
      TOWLINE_ISOLATION_PROCESS: "1"
      XDG_DATA_HOME: /tmp/data
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - name: Install Towline and Syft
        run: |
          tests/setup/packages.sh
          cargo install --locked --path packaging
          echo "$(tests/setup/supply-chain.sh)/bin" >>"$GITHUB_PATH"
      - name: Build and test the images
        shell: bash
        run: |
          mkdir bases
          for recipe in static glibc python node java postgres; do
            tow image build-base --isolation process "$recipe"
            for tag in latest dev; do
              image=hardened-$recipe:$tag file=bases/hardened-$recipe-$tag
              image=${image%:latest}
              tow image verify "$image" --require sbom,provenance
              tow image export "$image" "$file.oci.tar"
              tow image sbom "$image" --format spdx >"$file.spdx.json"
              tow image provenance "$image" >"$file.provenance.json"
            done
          done
      - uses: actions/upload-artifact@v4
        with:
          name: bases
          if-no-files-found: error
          retention-days: 3
          path: bases

  publish:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: bases
      - uses: sigstore/cosign-installer@v3
      # The key of the build's cluster ends with its job, so the workflow signs with its own identity.
      - name: Publish the images with their signatures and attestations
        shell: bash
        env:
          IMAGE_REPOSITORY: ${{ vars.IMAGE_REPOSITORY }}
          REGISTRY_USER: ${{ vars.REGISTRY_USER }}
          REGISTRY_TOKEN: ${{ secrets.REGISTRY_TOKEN }}
        run: |
          printenv REGISTRY_TOKEN | docker login "${IMAGE_REPOSITORY%%/*}" --username "$REGISTRY_USER" --password-stdin
          today=$(date --utc +%Y%m%d)
          for archive in *.oci.tar; do
            file=${archive%.oci.tar}
            name=${file%-*} tag=${file##*-}
            source=oci-archive:$archive:$name:$tag target=docker://$IMAGE_REPOSITORY/$name

            skopeo copy --preserve-digests --digestfile digest "$source" "$target:$tag-$today"
            image=$IMAGE_REPOSITORY/$name@$(cat digest)
            cosign sign --yes "$image"
            cosign attest --yes --type spdxjson --predicate "$file.spdx.json" "$image"
            cosign attest --yes --type slsaprovenance1 --predicate "$file.provenance.json" "$image"

            # The tag that users follow moves last, so that it never names an unsigned image.
            skopeo copy --preserve-digests "$source" "$target:$tag"
          done
