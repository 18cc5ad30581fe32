# Pushing a tag such as v0.1.0 builds and tests the packages, and attaches them to a draft release.
# A manual run on a branch stops after uploading them as artifacts.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, windows-2025]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    env:
      CARGO_INCREMENTAL: "0"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Rust
        run: |
          rustup toolchain install stable --profile minimal --no-self-update
          rustup default stable
      - name: Run all tests
        if: runner.os == 'Linux'
        # Ubuntu restricts the user namespaces that scenarios need.
        run: |
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          cargo test --release --locked --no-fail-fast --workspace
      # Many of the other tests inject faults with Linux's tools.
      - name: Test the OS layer, the kernels and the golden logits
        if: runner.os != 'Linux'
        run: |
          cargo test --release --locked --no-fail-fast -p coel-os -p coel-kernels -p coel-gpu
          cargo test --release --locked -p coel-model --test golden

  package:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, windows-2025]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Rust
        run: |
          rustup toolchain install stable --profile minimal --no-self-update
          rustup default stable
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: |
          version=$(cargo pkgid -p coel-node | sed 's/.*[#@]//')
          test "$GITHUB_REF_NAME" = "v$version"
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Build the packages
        run: python .ci/package.py --out "$RUNNER_TEMP/packages"
      - name: Allow the user namespaces that hide the checkout
        if: runner.os == 'Linux'
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Test the packages
        env:
          PYTHONUTF8: "1"
        run: python .ci/install.py "$RUNNER_TEMP/packages"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ runner.os }}-${{ runner.arch }}
          path: ${{ runner.temp }}/packages
          if-no-files-found: error

  release:
    if: github.ref_type == 'tag'
    needs: [test, package]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          cat packages-*/SHA256SUMS > SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes \
            packages-*/*.{tar.gz,zip,whl,deb} SHA256SUMS
