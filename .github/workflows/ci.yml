# Runs .ci/run on Debian, as root: it installs Debian's packages and starts a Docker engine of its own.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule: # with the tests that are left out by day
    - cron: '23 1 * * *'
  workflow_call: # by release.yml, for tags

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: ${{ github.event_name == 'schedule' && 360 || 90 }}
    container:
      image: debian:12
      # The engine and the sandbox need privileges, killed processes an init that reaps them, the browser shared memory.
      options: --privileged --init --shm-size 2g
      volumes: [/tmp] # the engine's overlay file system cannot lie on that of the container
    steps:
      - name: Install Python and git
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git python3 python3-venv
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # a nightly test installs the last release from the history
      - name: Trust the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/run ${{ github.event_name == 'schedule' && '--nightly' || '' }}
        env:
          PISTAGE_TEST_KUBERNETES: none # the test cluster needs cgroup v1, and these runners have v2
