name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    # ci.yml explains these settings.
    container:
      image: rust:1.100.1-bookworm
      options: --privileged --init --cgroupns host --volume /tmp --volume /var/lib/containers
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare
      - run: .ci/run system references cargo_deb package packaged
      # `packaged` has installed Helm.
      - run: PATH=$PATH:$PWD/target/reference/helm/bin packaging/release "$GITHUB_REF_NAME" target/packages
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/packages

  # Only this job may write, and it runs no code of the project.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: files
      - run: |
          gh release create "$GITHUB_REF_NAME" files/* --draft --verify-tag --title "castd ${GITHUB_REF_NAME#v}" \
              --notes "See [what changes, and how to upgrade]($GITHUB_SERVER_URL/$GH_REPO/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
