name: Set up
description: Prepares a Debian container for the make targets, which install everything else.
runs:
  using: composite
  steps:
    # The checkout belongs to the runner's user, and the job runs as root.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: /usr/local/bin/micromamba
        init-shell: none
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: tests
