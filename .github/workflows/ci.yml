name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade tests build earlier releases from their commits.
          fetch-depth: 0
          persist-credentials: false
      - name: Install the Rust version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component clippy,rustfmt
          rustup default "$version"
      - name: Install the keys with which debootstrap checks Debian
        run: sudo apt-get update -qq && sudo apt-get install -y -qq debian-archive-keyring
      # As root, because the tests of real faults create network namespaces and mount small disks.
      - run: sudo env PATH="$PATH" HOME="$HOME" .ci/run
