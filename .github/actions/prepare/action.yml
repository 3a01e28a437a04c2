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
        go-version: "1.27"
        cache: false
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
    - uses: actions/setup-node@v6
      with:
        node-version: "26"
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
        # The builds of actions/setup-python need a newer C library than Debian 12 has.
        micromamba create --quiet --yes --prefix /opt/python --override-channels --channel conda-forge \
          "python=$(cat .python-version)" pip
        mkdir /opt/python/commands
        ln --symbolic ../bin/python3 /opt/python/commands
        curl --fail --silent --show-error \
          https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/3.10.3/apache-maven-3.10.3-bin.tar.gz |
          tar --extract --gzip --directory /opt
        printf '%s\n' /opt/python/commands /opt/apache-maven-3.10.3/bin >>"$GITHUB_PATH"
    - uses: Swatinem/rust-cache@v2
      with:
        shared-key: ${{ inputs.cache }}
        cache-on-failure: true
