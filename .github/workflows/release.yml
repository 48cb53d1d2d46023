# For a tag vVERSION: runs CI, builds the files of the release, and attaches them to a draft of it.
name: Release

on:
  push:
    tags: ['v*']

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  executable:
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    env:
      ARCH: ${{ matrix.arch }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: '3.15'
      - name: Build the executable, and run a pipeline with it
        run: |
          scripts/binary
          test "v$(dist/pistage version)" = "$GITHUB_REF_NAME"
          dist/pistage dev --demo --exit --runtime host --listen 127.0.0.1:0
      - name: Build the image, and start it as the chart does
        run: |
          docker build -t "pistage:${GITHUB_REF_NAME#v}" -f conf/deploy/Dockerfile .
          docker run --rm --read-only --user 999 "pistage:${GITHUB_REF_NAME#v}" version
      - name: Collect the files
        shell: bash # with pipefail
        run: |
          mkdir release
          cp dist/pistage "release/pistage-linux-$ARCH"
          cp dist/pistage.LICENSES.txt "release/pistage-linux-$ARCH.LICENSES.txt"
          docker save "pistage:${GITHUB_REF_NAME#v}" | gzip >"release/pistage-image-$ARCH.tar.gz"
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.arch }}
          path: release

  client: # these runners have no engine for Linux containers, so no step runs
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel, windows-2025]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: '3.15'
      - name: Install the wheel, and its dependencies from wheels
        run: |
          python -m pip wheel --no-deps --wheel-dir dist .
          python -m pip install --only-binary :all: dist/*.whl
      - name: Run the commands that need no cluster
        working-directory: ${{ runner.temp }}
        run: |
          test "v$(pistage version | tr -d '\r')" = "$GITHUB_REF_NAME"
          pistage --help
          printf 'name: Smoke\nimage: alpine\nrun: echo hello\n' >smoke.yaml
          pistage lint smoke.yaml
          printf 'on: push\njobs: {a: {runs-on: ubuntu-latest, steps: [{run: make}]}}\n' >workflow.yml
          pistage import workflow.yml
      - name: Start an embedded master, which stores a secret and plans a run
        if: runner.os == 'macOS'
        working-directory: ${{ runner.temp }}
        run: |
          printf 'not-a-real-secret' | pistage secret set smoke
          pistage secret ls | grep smoke
          pistage plan smoke.yaml
      - name: Check that a local run names what it needs
        working-directory: ${{ runner.temp }}
        env:
          DOCKER_HOST: unix:///nonexistent/docker.sock
          ADVICE: ${{ runner.os == 'macOS' && 'start Docker Desktop' || 'WSL 2' }}
        run: |
          if pistage run --runtime docker smoke.yaml 2>refusal; then exit 1; fi
          grep "$ADVICE" refusal

  publish:
    needs: [test, executable, client]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v5
        with:
          path: dist
          merge-multiple: true
      - uses: actions/setup-python@v6
        with:
          python-version: '3.15'
      - name: Add the wheel, the chart and the checksums
        run: |
          python3 -m pip wheel --no-deps --wheel-dir dist .
          helm package conf/deploy/helm --destination dist
          cd dist
          sha256sum pistage* >SHA256SUMS
      - name: Attach them
        run: gh release create "$GITHUB_REF_NAME" dist/* --draft --verify-tag --notes 'See CHANGELOG.md.'
        env:
          GH_TOKEN: ${{ github.token }}
