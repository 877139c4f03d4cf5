name: Install Cloud Hypervisor
description: Installs the binary of its newest release, and sets TOWLINE_CLOUD_HYPERVISOR.
runs:
  using: composite
  steps:
    - shell: bash
      run: |
        program=/usr/local/bin/cloud-hypervisor
        curl --fail --silent --show-error --location --output "$program" \
          https://github.com/cloud-hypervisor/cloud-hypervisor/releases/latest/download/cloud-hypervisor-static
        chmod +x "$program"
        echo "TOWLINE_CLOUD_HYPERVISOR=$program" >>"$GITHUB_ENV"
