name: Prepare the container
description: Installs what the scripts in .ci cannot install themselves, and restores the build cache.

inputs:
  cache:
    description: The name of the build cache. Jobs that use the same build profiles share one.
    required: true

runs:
  using: composite
  steps:
    - uses: actions/setup-go@v6
      with:
        go-version: "1.26"
        cache: false
    - uses: mamba-org/setup-micromamba@v2
      with:
        init-shell: none
    - shell: bash
      run: |
        # The runner's own engine cannot see this container's files, and publishes ports outside of it.
        umount /var/run/docker.sock
        rm /var/run/docker.sock
        git config --system --add safe.directory "$GITHUB_WORKSPACE"
        rustup component add clippy rustfmt
        apt-get update
        apt-get install --yes --no-install-recommends python3-pip python3-venv
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.cache }}
        cache-on-failure: true
