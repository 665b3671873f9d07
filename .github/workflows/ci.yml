name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  ci:
    # The image has Rust, Go, Python, Node and Java.
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier commits.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup update stable
      # The tests need root for network namespaces, cgroups and mounts.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
