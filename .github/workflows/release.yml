# Builds the files of a release from a tag, and keeps them as artifacts of the run. It publishes nothing.
name: Release files

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { architecture: x86_64, runner: ubuntu-24.04 }
          - { architecture: aarch64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Compare the tag with the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          [ "$GITHUB_REF_NAME" = "v$version" ] || { echo "Cargo.toml has the version $version" >&2; exit 1; }
      - name: Install the Rust version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          rustup default "$version"
      - run: sudo apt-get update -qq && sudo apt-get install -y -qq dpkg-dev rpm python3-venv
      - run: deploy/release "$RUNNER_TEMP/files"
      - run: .ci/installs "$RUNNER_TEMP/files" wheel
      - uses: actions/upload-artifact@v7
        with:
          name: packmaster-${{ matrix.architecture }}
          path: ${{ runner.temp }}/files
          if-no-files-found: error
