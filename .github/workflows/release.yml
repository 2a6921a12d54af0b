# Builds the release artifacts. Pushing a tag attaches them to a draft release, which a maintainer
# then publishes; see RELEASING.md.
name: Release

on:
  push:
    tags: ["v*"]
  # A dry run, which uploads workflow artifacts without creating a release.
  workflow_dispatch:

permissions:
  contents: read

jobs:
  versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: .ci/release versions "$TAG"
        env:
          TAG: ${{ github.ref_type == 'tag' && github.ref_name || '' }}

  # The test nodes run the binary that we ship, which unlike a local build is linked against musl.
  ci:
    needs: program
    uses: ./.github/workflows/ci.yml
    with:
      all: true
      artifact: part-program-ubuntu-24.04

  # Each platform's archive, wheel, npm package and image contain the same binary. Profile-guided
  # optimization compiles it twice, with a training run in between.
  program:
    needs: versions
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          package-manager-cache: false
      - run: rustup default 1.100
      - name: Install musl for static linking
        if: runner.os == 'Linux'
        run: |
          sudo apt-get update -q
          sudo apt-get install -yq musl-tools
          rustup target add "$(uname -m)-unknown-linux-musl"
      - run: rustup component add llvm-tools
      - run: .ci/release program
      - uses: actions/upload-artifact@v7
        with:
          name: part-program-${{ matrix.runner }}
          path: target/artifacts
          if-no-files-found: error

  image:
    needs: program
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: part-program-${{ matrix.runner }}
          path: target/artifacts
      - run: .ci/release image
      - uses: actions/upload-artifact@v7
        with:
          name: part-image-${{ matrix.runner }}
          path: target/artifacts/ringpost-image-*
          if-no-files-found: error

  # Rust, Helm and Python are preinstalled on the runner.
  packages:
    needs: versions
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          package-manager-cache: false
      - run: rustup default 1.100
      - run: .ci/release chart
      - run: .ci/release npm
      - run: .ci/release python
      - run: cargo publish --workspace --dry-run --locked
      - uses: actions/upload-artifact@v7
        with:
          name: part-packages
          path: target/artifacts
          if-no-files-found: error

  collect:
    needs: [program, image, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          pattern: part-*
          merge-multiple: true
          path: target/artifacts
      - run: .ci/release checksums
      - run: .ci/release notes >target/artifacts/notes.md
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: target/artifacts
          if-no-files-found: error

  # The only job with write access. It runs no code from the repository or its dependencies.
  draft:
    if: github.event_name == 'push'
    needs: [ci, collect]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release
      - name: Create the draft
        run: gh release create "$TAG" --draft --verify-tag --title "Ringpost ${TAG#v}" --notes-file notes.md ringpost* SHA256SUMS
        env:
          TAG: ${{ github.ref_name }}
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
