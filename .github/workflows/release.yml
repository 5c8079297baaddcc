# Builds the files of a tagged release and attaches them to a draft, which a maintainer then publishes.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  # One job builds both programs, so that they contain the same glibc, whose source code the release must include.
  packages:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - name: Install the compiler of the PGO profile
        run: |
          rustup default "$(sed -n 's/^release: //p' deploy/profile/compiler)"
      - name: Install the current glibc, because the mirrors drop the sources of older versions
        run: sudo apt-get update -qq && sudo apt-get install -qq -y libc6 libc6-dev
      - run: cargo fetch --locked
      - name: Check that the PGO profile fits the code
        if: runner.arch == 'X64'
        run: benches/train --check
      - run: REQUIRE_PGO=true deploy/build
      - run: deploy/build --controller
      - name: Check that the tag matches the version
        run: test "v$(target/dist/gogate version | awk '{ print $2 }')" = "$GITHUB_REF_NAME"
      - run: deploy/packages
      - run: deploy/controller-archive
      - run: deploy/sources
      - name: Build the images
        shell: bash
        run: |
          .ci/image target/dist/gogate
          .ci/image --controller target/controller/gogate-kubernetes
          for image in gogate gogate-kubernetes; do
            docker save "$image" | gzip -n >"target/packages/$image-${GITHUB_REF_NAME#v}-image-$(uname -m).tar.gz"
          done
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: target/packages/gogate*

  chart-and-manual:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: helm package deploy/helm/gogate --destination target/packages
      - run: cargo install --locked --version '^0.5' mdbook
      - run: deploy/manual
      - run: tar -czf "target/packages/gogate-${GITHUB_REF_NAME#v}-manual.tar.gz" -C target manual
      - uses: actions/upload-artifact@v4
        with:
          name: chart-and-manual
          path: target/packages/gogate*

  draft:
    needs: [packages, chart-and-manual]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          merge-multiple: true
      - run: sha256sum gogate* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." gogate* SHA256SUMS
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
