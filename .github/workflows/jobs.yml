# Runs jobs of scripts/test side by side, each on Debian as root. ci.yml and nightly.yml call it.
name: Jobs

on:
  workflow_call:
    inputs:
      jobs:
        description: a JSON list with the first argument of each call
        type: string
        required: true
      option:
        description: an option for all calls
        type: string
        default: ''

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.job }}
    strategy:
      fail-fast: false
      matrix:
        job: ${{ fromJSON(inputs.jobs) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 300 # scripts/test ends a hung job earlier, and still reports
    container:
      image: python:3.15-slim-bookworm # Debian 12
      # The engine and the sandbox need privileges, killed processes an init that reaps them, the browser shared memory.
      options: --privileged --init --shm-size 2g
      volumes: [/tmp] # the engine's overlay file system cannot lie on that of the container
    steps:
      - name: Install git
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates git
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
          fetch-depth: 0 # some tests install releases from the history
      - name: Trust the checkout, which belongs to the runner's user
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Delegate the container's cgroup v2 controllers to the engines
        # Only a cgroup without processes can enable controllers for its children.
        run: |
          cd /sys/fs/cgroup
          mkdir -p job
          processes=$(cat cgroup.procs)
          for pid in $processes; do echo "$pid" >job/cgroup.procs || test ! -d "/proc/$pid"; done
          sed 's/[^ ]\+/+&/g' cgroup.controllers >cgroup.subtree_control
      - name: Allow user namespaces without root, which Ubuntu restricts and the tests of rootless agents need
        run: |
          setting=/proc/sys/kernel/apparmor_restrict_unprivileged_userns
          test ! -e $setting || echo 0 >$setting
      - run: .ci/run "$JOB" ${OPTION:+"$OPTION"}
        env:
          JOB: ${{ matrix.job }}
          OPTION: ${{ inputs.option }}
