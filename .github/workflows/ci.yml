# Tests each change, runs the long tests each night, and publishes a release for a tag. Started by hand, it makes the
# files of a release without publishing them.
# These workflows have not run on GitHub. `deploy/test.sh --all` checks them with actionlint.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/cache@v4
        with:
          path: ~/.cache/forkypig
          key: test-${{ hashFiles('.ci/run', 'rust-toolchain.toml', 'Cargo.lock', '**/Cargo.toml', '**/requirements.txt') }}
      - name: Test as root
        run: sudo --set-home env FP_CACHE="$HOME/.cache/forkypig" .ci/run
      - name: Give root's files back to the runner, which saves the cache
        run: sudo chown -R "$USER" . "$HOME/.cache/forkypig"

  mac:
    if: github.event_name != 'schedule'
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install
      # The tests of the other client crates use programs of Linux.
      - name: Build the client, and run its unit tests
        run: >-
          cargo test --locked --no-fail-fast --package fpagent-client --package fp-cli --package fp-client
          --package fp-credentials --package fp-formats --package fp-portable --package fp-archive

  nightly:
    if: github.event_name == 'schedule'
    name: nightly (${{ matrix.name }})
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: all tests
            command: deploy/test.sh --all
          # Each night begins at another seed. A failure prints the command that repeats it.
          - name: simulation
            command: >-
              deploy/deps.sh && export PATH="$HOME/.cargo/bin:$PATH" &&
              cargo build --locked --profile checked --package fp-simulation &&
              target/checked/simulation "$((NIGHT * 1000000))" --search 1h
          - name: fuzzing
            command: deploy/deps.sh && deploy/fuzz.sh --time 3600s
    steps:
      - uses: actions/checkout@v4
        with:
          # deploy/released.sh builds the newest release from the history.
          fetch-depth: 0
          persist-credentials: false
      # Without micromamba, deploy/test.sh would skip S3, the frameworks and two linters.
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.name == 'all tests'
        with:
          init-shell: none
      - name: Run as root
        env:
          COMMAND: ${{ matrix.command }}
        run: sudo --set-home env PATH="$PATH" NIGHT="$(($(date +%s) / 86400))" bash -ec "$COMMAND"
      - uses: actions/upload-artifact@v4
        if: failure() && matrix.name == 'fuzzing'
        with:
          name: fuzzing
          path: .local/fuzz
          include-hidden-files: true

  # Fails within seconds if the tag, the version and the changelog do not agree.
  notes:
    if: github.event_name == 'push' && github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: deploy/release.sh --notes "$GITHUB_REF_NAME" >notes.md
      - uses: actions/upload-artifact@v4
        with:
          name: notes
          path: notes.md

  mac-client:
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install
      # Without the variable, the program would need the liblzma of this runner's Homebrew.
      - run: LZMA_API_STATIC=1 cargo build --locked --profile client --package fpagent-client
      - name: Check that it runs, and needs only libraries of the system
        run: |
          target/client/fpagent-client --version
          if otool -L target/client/fpagent-client | tail -n +2 | grep -vE '^[[:space:]]+/(usr/lib|System)/'; then exit 1; fi
      - uses: actions/upload-artifact@v4
        with:
          name: mac-client
          path: target/client/fpagent-client

  files:
    needs: mac-client
    runs-on: ubuntu-24.04
    # The supported system with the oldest C library.
    container:
      image: debian:12
      # Building the container image takes mounts.
      options: --privileged
    timeout-minutes: 120
    steps:
      - name: Install git, so that the build knows its commit
        run: |
          apt-get update -qq
          apt-get install -y -qq ca-certificates git
          git config --system safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: actions/download-artifact@v4
        with:
          name: mac-client
          path: .local/mac-client
      - name: Make the release files
        # rustup expects the user's own home directory.
        run: HOME=/root FP_COMPLETE=1 FPAGENT_MACOS=.local/mac-client/fpagent-client deploy/release.sh
      - uses: actions/upload-artifact@v4
        with:
          name: release-files
          path: target/release-files
          if-no-files-found: error

  publish:
    needs: [test, notes, files]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
      - name: Check the files, and publish them
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          (cd release-files && sha256sum --check --strict SHA256SUMS)
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "Forky Pig ${GITHUB_REF_NAME#v}" \
              --notes-file notes/notes.md release-files/*
