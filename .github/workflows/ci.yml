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
  # Format, lints and unit tests. The slower jobs start only when these have passed.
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

  # The parts of .ci/run, side by side.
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
          # With the tags, because .ci/protos compares with the latest release.
          fetch-depth: 0
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
          workspaces: ${{ matrix.part == 'lints' && '. -> target/lints' || '. -> target' }}
      # For the programs that .ci/install takes from conda-forge.
      - uses: mamba-org/setup-micromamba@v2
      # As root, because the installation adds packages, and tests create network namespaces.
      - name: .ci/${{ matrix.part }}
        run: |
          as_root() { sudo --preserve-env env "PATH=$PATH" "$@"; }
          git config --global --add safe.directory "$PWD"
          as_root .ci/install
          as_root .ci/${{ matrix.part }}
      - name: Let the cache read what root has written
        if: always()
        run: sudo chown --recursive "$USER" target ~/.cargo
      - uses: actions/upload-artifact@v4
        if: matrix.part == 'files'
        with:
          name: site
          path: target/site/book

  # The image has only Rust and a C compiler. So this job fails if `cargo test` needs another program.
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
      - name: Build with the rust-version of Cargo.toml
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" build --workspace --features full --all-targets --locked

  fuzz-programs:
    needs: quick
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cp Cargo.lock tests/fuzz/libfuzzer/ && cargo check --manifest-path tests/fuzz/libfuzzer/Cargo.toml
