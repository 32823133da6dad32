name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # With the tags, because .ci/protos compares with the latest release.
          fetch-depth: 0
      # For the programs that .ci/install takes from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
      # As root, because the script installs packages, and tests create network namespaces.
      - run: sudo env CI=true "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" .ci/run
      - uses: actions/upload-artifact@v4
        with:
          name: site
          path: target/site/book

  # The image has only Rust and a C compiler. So this job fails if `cargo test` needs another program.
  readme:
    runs-on: ubuntu-24.04
    container: rust:slim
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo run --locked -- demo
      - run: cargo test --locked

  oldest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build with the rust-version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" build --workspace --features full --all-targets --locked

  fuzz-programs:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cp Cargo.lock fuzz/ && cargo check --manifest-path fuzz/Cargo.toml
