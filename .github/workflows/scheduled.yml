# Runs the nightly tier every night and the long tier every week, each in parallel parts, and checks the dependencies
# for known vulnerabilities. The logs and the measurements are attached to the run.
name: Scheduled tests

on:
  schedule:
    - cron: "17 2 * * *"
    - cron: "47 5 * * 6"
  workflow_dispatch:
    inputs:
      tier:
        description: The tier to run
        type: choice
        options: [nightly, long]

permissions:
  contents: read

env:
  TIER: ${{ inputs.tier || (github.event.schedule == '47 5 * * 6' && 'long') || 'nightly' }}

jobs:
  tests:
    name: part ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5, 6]
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    # ci.yml explains the container.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init
      volumes:
        - /var/lib/docker
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          # `.ci/upgrade` builds the last release.
          fetch-depth: 0
      - uses: ./.github/actions/prepare
        with:
          cache: scheduled
      - run: .ci/"$TIER" --part ${{ matrix.part }}/${{ strategy.job-total }}
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: ${{ env.TIER }}-${{ github.sha }}-${{ matrix.part }}
          path: |
            target/logs
            target/measurements
          retention-days: 90

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - run: .ci/dependencies advisories
