# The daytime jobs, except `kubernetes`: its cluster needs cgroup v1, and GitHub's runners have v2.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # by release.yml, for tags

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  lint:
    uses: ./.github/workflows/jobs.yml
    with:
      jobs: '["lint"]'
  test:
    needs: lint
    uses: ./.github/workflows/jobs.yml
    with:
      jobs: '["rootless", "simulators", "processes", "containers", "console", "packaging", "releases"]'
