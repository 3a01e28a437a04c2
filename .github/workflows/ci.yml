# Tests every change, and builds the files of a release. They are only attached to the run: release.yml publishes them.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  platforms:
    name: cargo test on ${{ matrix.runner }}
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --no-fail-fast

  ci:
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix:
        job: [test, release]
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # The scripts install Debian's packages, and a binary built on the runner's Ubuntu would need a newer C library.
    # They also create namespaces, mount file systems and start a Docker engine, whose storage needs a volume.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
      volumes:
        - /var/lib/docker
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # Several steps compare with the released commits.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
        with:
          cache: ${{ matrix.job }}

      - if: matrix.job == 'test'
        run: .ci/run
      - if: matrix.job == 'test' && always()
        uses: actions/upload-artifact@v4
        with:
          name: results
          path: |
            target/logs
            target/measurements

      - if: matrix.job == 'release'
        run: .ci/release
      - if: matrix.job == 'release'
        run: .ci/packages
      - if: matrix.job == 'release'
        run: BINARY_UNDER_TEST=$PWD/target/dist/quorate .ci/kafka exchange admin_tools failover -m 'not nightly'
      - if: matrix.job == 'release'
        uses: actions/upload-artifact@v4
        with:
          name: quorate-${{ github.sha }}
          path: target/release-artifacts
          if-no-files-found: error
          compression-level: 0
          retention-days: 14
