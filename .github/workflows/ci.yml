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
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      # .ci/run installs Kubernetes with micromamba.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
      # .ci/run installs Debian packages, mounts FUSE file systems and starts a Docker daemon, so it needs a privileged Debian container.
      - name: Run all checks
        run: |
          rust=$(sed -n 's/^release: //p' deploy/profile/compiler)
          docker run --rm --init --privileged --env CI=true --volume /var/lib/docker --volume "$PWD:/src" --workdir /src \
            --volume "$RUNNER_TEMP/bin/micromamba:/usr/local/bin/micromamba:ro" "rust:$rust-bookworm" sh -ec '
            apt-get update -qq
            apt-get install -qq -y iproute2 libnginx-mod-stream python3-pip python3-venv
            rustup component add clippy rustfmt
            git config --global --add safe.directory /src
            .ci/run'
