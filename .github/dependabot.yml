version: 2
updates:
  - package-ecosystem: cargo
    directory: /
    schedule: { interval: monthly }
    groups:
      compatible:
        update-types: [minor, patch]
        # Updates of the consensus and storage libraries need their own review and a run of the fault tests.
        exclude-patterns: [openraft, sled]
  - package-ecosystem: pip
    directories: [/.ci, /tests/e2e]
    schedule: { interval: monthly }
    groups:
      python: { patterns: ["*"] }
  - package-ecosystem: github-actions
    directories: [/, /.github/actions/steps]
    schedule: { interval: monthly }
