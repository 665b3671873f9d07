name: Nightly

on:
  schedule:
    - cron: '17 1 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    strategy:
      fail-fast: false
      matrix:
        part: [1, 2, 3, 4, 5]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    # ci.yml explains these settings.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --cgroupns host --volume /tmp
    env:
      CASTD_REQUIRE_ADVISORIES: 1
      CASTD_CI_CACHE: ''
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run --full --part ${{ matrix.part }}

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: .ci/fuzz 300
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failing-inputs
          path: fuzz/artifacts
