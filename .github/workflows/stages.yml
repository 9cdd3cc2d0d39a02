# Runs stages of .ci/stages as parallel jobs, for the other workflows.
name: Stages

on:
  workflow_call:
    inputs:
      stages:
        description: The names of the stages, as a list in JSON
        type: string
        required: true

permissions:
  contents: read

jobs:
  stage:
    name: ${{ matrix.stage }}
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(inputs.stages) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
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
        if: matrix.stage == 'deployment' || matrix.stage == 'bare' || matrix.stage == 'power'
        run: sudo apt-get update -qq && sudo apt-get install -y -qq debian-archive-keyring
      - name: Install micromamba, which brings Kubernetes, cargo-deny and the S3 servers
        if: matrix.stage == 'deployment' || matrix.stage == 'lints' || matrix.stage == 's3'
        uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Load the kernel module for the Services of Kubernetes
        if: matrix.stage == 'deployment'
        run: sudo modprobe br_netfilter
      # As root, because the tests of real faults create network namespaces and mount small disks.
      # The tests keep their files in the target directory. Below /home, a default ACL would override their umask.
      - run: >-
          sudo env PATH="$PATH" HOME="$HOME" CARGO_TARGET_DIR=/var/cache/packmaster-ci FUZZ_SECONDS=60 NO_SKIPS=1
          .ci/run "$STAGE"
        env:
          STAGE: ${{ matrix.stage }}
