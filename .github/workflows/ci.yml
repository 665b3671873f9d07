name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

env:
  # The rust-version of Cargo.toml. A newer clippy has new lints, which -D warnings turns into errors.
  RUSTUP_TOOLCHAIN: 1.100.1

jobs:
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: Swatinem/rust-cache@v2
      - run: .ci/run --quick

  full:
    needs: quick
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container:
      # The scripts install Debian 12's packages: its etcd is 3.4, and its chromium is no snap.
      image: rust:1.100.1-bookworm
      # The tests create network namespaces, cgroups, mounts and containers. --init reaps their orphans.
      options: --privileged --init --cgroupns host --volume /tmp
    env:
      CASTD_REQUIRE_ADVISORIES: 1
      # A container is used once, so a copy of the builds would only fill the disk.
      CASTD_CI_CACHE: ''
    steps:
      - uses: actions/checkout@v7
        with:
          # The upgrade tests build earlier commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run
