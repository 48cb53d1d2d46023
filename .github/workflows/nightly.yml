# The tests of ci.yml with further seeds, sizes and variants, the nightly jobs, and an exploration of new seeds.
name: Nightly

on:
  schedule:
    - cron: '23 1 * * *'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/jobs.yml
    with:
      jobs: >-
        ["rootless", "simulators", "processes", "containers", "console", "packaging", "releases",
        "upgrades", "neighbors", "toolchains", "debian13", "chaos", "mutants"]
      option: --nightly
  explore:
    uses: ./.github/workflows/jobs.yml
    with:
      jobs: '["--explore=30"]'
