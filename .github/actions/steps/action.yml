name: Run steps of .ci/run
description: Runs steps of .ci/run in a Debian container, with a cache of the downloaded crates and of target/.

inputs:
  steps:
    description: The names of the steps, separated by spaces.
    required: true

runs:
  using: composite
  steps:
    # .ci/run installs Kubernetes with micromamba.
    - uses: mamba-org/setup-micromamba@v2
      with:
        micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
    # The binaries in target/release are left out, because the system tests download those of the current commit.
    - uses: actions/cache@v4
      with:
        path: |
          ${{ runner.temp }}/registry
          target/*
          !target/release
          target/release/build
        key: ${{ inputs.steps }}-${{ hashFiles('deploy/profile/compiler', 'Cargo.lock', 'Cargo.toml', '.ci/*requirements.txt', 'tests/e2e/requirements.txt') }}
    # .ci/run installs Debian packages, mounts FUSE file systems and starts a Docker daemon, so it needs a privileged Debian container.
    - shell: bash
      env:
        STEPS: ${{ inputs.steps }}
      run: |
        rust=$(sed -n 's/^release: //p' deploy/profile/compiler)
        trap 'sudo chown -R "$USER" target "$RUNNER_TEMP/registry"' EXIT
        docker run --rm --init --privileged --env CI=true --env STEPS --volume /var/lib/docker --volume "$PWD:/src" --workdir /src \
          --volume "$RUNNER_TEMP/registry:/usr/local/cargo/registry" --volume "$RUNNER_TEMP/bin/micromamba:/usr/local/bin/micromamba:ro" \
          "rust:$rust-bookworm" sh -ec '
          apt-get update -qq
          apt-get install -qq -y python3-venv
          rustup component add clippy rustfmt
          git config --global --add safe.directory /src
          .ci/run $STEPS'
