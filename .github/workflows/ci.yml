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
  # Formatting, lints and unit tests. Gates the slower jobs.
  quick:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo fmt --all --check
      - uses: Swatinem/rust-cache@v2
        with:
          workspaces: |
            . -> target
            . -> target/lints
      - run: .ci/quick

  # The steps of .ci/run, in parallel.
  full:
    name: ${{ matrix.part }}
    needs: quick
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [lints, files, tests, end-to-end]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # Fetch tags so that .ci/protos can compare against the latest release.
          fetch-depth: 0
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
          workspaces: ${{ matrix.part == 'lints' && '. -> target/lints' || '. -> target' }}
      - uses: ./.github/actions/toolchains
      # Installing packages and creating network namespaces both require root.
      - name: .ci/${{ matrix.part }}
        run: |
          as_root() { sudo --preserve-env env "PATH=$PATH" "$@"; }
          git config --global --add safe.directory "$PWD"
          as_root .ci/install
          as_root .ci/${{ matrix.part }}
      - name: Restore file ownership for caching
        if: always()
        run: sudo chown --recursive "$USER" target ~/.cargo
      - uses: actions/upload-artifact@v4
        if: matrix.part == 'files'
        with:
          name: site
          path: target/site/book

  # Verifies that `cargo test` needs nothing but Rust and a C compiler.
  readme:
    needs: quick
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
    needs: quick
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@v2
      - name: Build with the minimum supported Rust version
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" build --workspace --features full --all-targets --locked

  fuzz-targets:
    needs: quick
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cp Cargo.lock tests/fuzz/libfuzzer/ && cargo check --manifest-path tests/fuzz/libfuzzer/Cargo.toml
