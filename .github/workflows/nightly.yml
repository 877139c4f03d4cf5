name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    outputs:
      shards: ${{ steps.list.outputs.shards }}
    steps:
      - uses: actions/checkout@v5
      - id: list
        run: echo "shards=$(make --silent suite-names)" >>"$GITHUB_OUTPUT"

  test:
    needs: list
    name: ${{ matrix.shard }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
      volumes:
        - /tmp
    strategy:
      fail-fast: false
      matrix:
        shard: ${{ fromJSON(needs.list.outputs.shards) }}
    env:
      SUITE: ${{ matrix.shard }}
      TOWLINE_TEST_KVM: "1"
      TOWLINE_TEST_ONLINE: "1"
      FUZZ_SECONDS: "300"
      SIM_SECONDS: "3600"
    steps:
      # The upgrade suite builds earlier releases.
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - uses: ./.github/actions/cloud-hypervisor
        if: contains(matrix.shard, 'cloud-hypervisor') || (startsWith(matrix.shard, 'nested/') && matrix.shard != 'nested/qemu')
      - run: make test
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: test-reports-${{ strategy.job-index }}
          path: |
            target/test-reports
            tests/fuzz/artifacts

  benchmarks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - uses: ./.github/actions/cloud-hypervisor
      - run: make bench ARGS=--write
      - uses: actions/upload-artifact@v4
        with:
          name: performance
          path: docs/reference/performance.md
