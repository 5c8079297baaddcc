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

# Together, the jobs run every step of `.ci/run` and of `.ci/run system`. tests/it/project/tidy.rs checks that none is missing.
jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/steps
        with:
          steps: tools format lint clippy test items smoke balance compose crashes ingress upgrade rustdoc next_format fuzz

  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/steps
        with:
          steps: build
      - uses: actions/upload-artifact@v4
        with:
          name: binaries
          path: |
            target/release/gogate
            target/release/jepsen-lite
          retention-days: 1

  system:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        include:
          - steps: tools dev e2e load
          - steps: tools packages containers
          - steps: tools kubernetes faults
    runs-on: ubuntu-24.04
    timeout-minutes: 75
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: binaries
          path: target/release
      - run: chmod +x target/release/*
      - uses: ./.github/actions/steps
        with:
          steps: ${{ matrix.steps }}
