# Builds and tests the files of a release when a version is tagged, and attaches them to a draft release of that tag.
# A manual run on a branch does everything except the last step.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build-macos:
    runs-on: macos-15
    timeout-minutes: 60
    env:
      # .ci/release puts the same version into the name of the wheel.
      MACOSX_DEPLOYMENT_TARGET: "11.0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      # The license notices come from the toolchain of the next job, so both have the same version.
      - run: rustup toolchain install 1.100 --profile minimal
      - run: cargo +1.100 build --profile dist --locked --package quorate
      - uses: actions/upload-artifact@v4
        with:
          name: macos-binary
          path: target/dist/quorate
          if-no-files-found: error

  package:
    needs: build-macos
    runs-on: ubuntu-24.04
    timeout-minutes: 180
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
      - uses: ./.github/actions/prepare
        with:
          cache: release
      - name: Check that the tag names the version
        if: github.ref_type == 'tag'
        shell: bash
        run: |
          source .ci/lib.sh
          [ "$GITHUB_REF_NAME" = "v$(workspace_version)" ] || fail "the tag must be v$(workspace_version), as in Cargo.toml"
      - uses: actions/download-artifact@v5
        with:
          name: macos-binary
          path: target/macos
      - run: .ci/release
        env:
          MACOS_BINARY: target/macos/quorate
          MAINTAINER: ${{ vars.MAINTAINER }}
      - run: .ci/packages
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/release-artifacts
          if-no-files-found: error
          compression-level: 0

  test-arm64:
    needs: package
    strategy:
      matrix:
        runner: [macos-15, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/download-artifact@v5
        with:
          name: release
          path: release
      - run: sh install.sh . "$RUNNER_TEMP/prefix"
        working-directory: release
      - run: ../cluster-tests/packages/wheel.sh "$RUNNER_TEMP"
        working-directory: release

  publish:
    if: github.ref_type == 'tag'
    needs: test-arm64
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
      - run: sha256sum --check SHA256SUMS
      - run: >-
          gh release create "$GITHUB_REF_NAME" ./* --repo "$GITHUB_REPOSITORY" --verify-tag --draft --prerelease="$IS_PRERELEASE"
          --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
        env:
          GH_TOKEN: ${{ github.token }}
          IS_PRERELEASE: ${{ contains(github.ref_name, '-') }}
