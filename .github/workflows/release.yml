# Pushing a tag such as v0.1.0 builds and tests the packages, and attaches them to a draft release.
# A manual run on a branch stops after uploading them as artifacts.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  package:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Rust
        run: |
          rustup toolchain install stable --profile minimal
          rustup default stable
      - name: Check that the tag matches the version
        if: github.ref_type == 'tag'
        run: |
          version=$(cargo pkgid -p coel-node | sed 's/.*[#@]//')
          test "$GITHUB_REF_NAME" = "v$version"
      - name: Build the packages
        run: .ci/package --out "$RUNNER_TEMP/packages"
      - name: Test the packages
        # Ubuntu restricts the user namespaces that hide the checkout.
        run: |
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          .ci/install "$RUNNER_TEMP/packages"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ runner.arch }}
          path: ${{ runner.temp }}/packages
          if-no-files-found: error

  release:
    if: github.ref_type == 'tag'
    needs: package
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
            packages-*/*.tar.gz packages-*/*.deb SHA256SUMS
