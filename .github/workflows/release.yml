# Builds the files of a tagged release and attaches them to a draft, which a maintainer then publishes.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  packages:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Install the compiler of the PGO profile
        run: |
          rustup default "$(sed -n 's/^release: //p' deploy/profile/compiler)"
      - run: cargo fetch --locked
      - run: deploy/build
      - name: Check that the tag matches the version
        run: test "v$(target/dist/gogate version | awk '{ print $2 }')" = "$GITHUB_REF_NAME"
      - run: deploy/packages
      - name: Build the image
        shell: bash
        run: |
          .ci/image target/dist/gogate
          docker save gogate | gzip -n >"target/packages/gogate-${GITHUB_REF_NAME#v}-image-$(uname -m).tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.runner }}
          path: target/packages/gogate*

  controller:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: docker build --file deploy/kubernetes.Dockerfile --tag gogate-kubernetes .
      - name: Pack the image, and the binary for `gogate-kubernetes check`
        shell: bash
        run: |
          name=gogate-kubernetes-${GITHUB_REF_NAME#v}
          docker save gogate-kubernetes | gzip -n >"$name-image-$(uname -m).tar.gz"
          docker cp "$(docker create gogate-kubernetes):/gogate-kubernetes" .
          tar -czf "$name-linux-$(uname -m).tar.gz" gogate-kubernetes LICENSE
      - uses: actions/upload-artifact@v4
        with:
          name: controller-${{ matrix.runner }}
          path: gogate-kubernetes-*.tar.gz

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
    needs: [packages, controller, chart-and-manual]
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
