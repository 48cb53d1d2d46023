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

  publish:
    needs: [test, executable]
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
