# Runs the full tier once a week, even without a change: new advisories appear for old dependencies.
name: Full tests

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The rust-version of Cargo.toml.
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  full:
    runs-on: ubuntu-24.04
    # The longest time that a hosted runner allows.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The test of the upgrade builds the previous release from the history.
          fetch-depth: 0
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      # The tier needs root. sudo would replace PATH and HOME, through which the toolchain is found.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" tests/run full --install
