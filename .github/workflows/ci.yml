# Pushes and pull requests get the quick run and, in parallel, the long node tests. The full suite
# runs nightly, on demand, and before a release.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:
    inputs:
      all:
        description: Run the full suite instead of the quick run.
        type: boolean
        default: false
      artifact:
        description: A workflow artifact with the release archive to test, instead of a local build.
        type: string
        default: ""

permissions:
  contents: read

concurrency:
  group: ci-${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  linux:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    # .ci/run installs Debian packages as root. Rust is pinned to `rust-version`, which also
    # keeps the lints of newer releases out.
    container:
      image: rust:1.100-bookworm
      # The tests create network and mount namespaces, and kill processes that an init must reap.
      # Chromium and PostgreSQL need more shared memory than Docker's default of 64 MB.
      options: --privileged --init --shm-size 2g
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    env:
      RUNS_ALL: ${{ inputs.all || github.event_name == 'schedule' || github.event_name == 'workflow_dispatch' }}
    steps:
      # Builds and tools take about 15 GB, but a runner only guarantees 14 GB.
      - name: Free disk space
        run: find /unused -mindepth 2 -delete && df -h .
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # Debian's Node is too old.
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          package-manager-cache: false
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
        with:
          init-shell: none
      - name: Let root use the runner's checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: rustup component add clippy rustfmt
      - uses: actions/download-artifact@v8
        if: inputs.artifact
        with:
          name: ${{ inputs.artifact }}
          path: target/shipped
      - name: Test the shipped binary
        if: inputs.artifact
        run: |
          tar --extract --strip-components 1 --directory target/shipped --file target/shipped/ringpost-*-linux-musl.tar.gz
          target/shipped/ringpost --version
          echo "RINGPOST_BIN=$PWD/target/shipped/ringpost" >>"$GITHUB_ENV"
      - run: .ci/run
        if: env.RUNS_ALL != 'true'
      - run: .ci/run all
        if: env.RUNS_ALL == 'true'
      - name: Upload screenshots and the soak test results
        if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failure-${{ github.run_attempt }}
          path: |
            tests/artefacts
            target/tmp/soak
          if-no-files-found: ignore
          retention-days: 7

  # The node tests that the quick run leaves out. The full suite already includes them.
  nodes:
    if: ${{ !inputs.all && github.event_name != 'schedule' && github.event_name != 'workflow_dispatch' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # Keep the container and the setup steps the same as in `linux`, which explains them.
    container:
      image: rust:1.100-bookworm
      options: --privileged --init --shm-size 2g
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      - name: Free disk space
        run: find /unused -mindepth 2 -delete && df -h .
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          package-manager-cache: false
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
        with:
          init-shell: none
      - name: Let root use the runner's checkout
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run tools long

  # A separate job, because a new advisory can fail it without any change to the code.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3.2.1
        with:
          init-shell: none
      - run: rustup default 1.100
      - run: .ci/run advisories

  # The tests require Linux. This job catches macOS build and packaging failures before a release.
  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: cargo build --locked --bin ringpost
      - run: .ci/release trial target/debug/ringpost
