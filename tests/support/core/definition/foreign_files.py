"""A GitHub workflow, a GitLab pipeline and a crontab that use most importable features. They need only bash to run."""

GITHUB = """
name: Build
on: {push: {branches: [main]}, pull_request: {paths-ignore: ['**.md']}, workflow_dispatch: {inputs: {w: {default: x}}}}
concurrency: {group: '${{ github.workflow }}-${{ github.ref }}', cancel-in-progress: true}
env: {WHERE: top, MODE: quick, GREET: 'echo saw "a  b"'}
jobs:
  build:
    runs-on: ubuntu-latest
    timeout-minutes: 5
    outputs: {the-tag: '${{ steps.meta.outputs.tag }}'}
    steps:
      - uses: actions/checkout@v4
      - id: meta
        run: |
          false | true
          [[ -e tracked.txt ]]
          echo tag=V1 >>"$GITHUB_OUTPUT"
          echo WHERE=handed >>"$GITHUB_ENV"
          mkdir bin out; printf '#!/bin/sh\\necho "saw tool {{.ID}}"' >bin/tool; chmod +x bin/tool
          echo "$GITHUB_WORKSPACE/bin" >>"$GITHUB_PATH"
          touch out/.env
      - run: sh prepare.sh
      - if: env.MODE == 'full'
        env: {MODE_TOO: '${{ env.MODE }}'}
        run: echo saw ${{ env.MODE }} "$MODE_TOO"
      - run: ${{ env.GREET }}
      - if: steps.meta.outputs.tag == 'v1' && env.WHERE != 'top'
        working-directory: out
        run: tool; echo 'saw ${{ steps.meta.outputs.tag }}' "$WHERE" ${{ github.ref_name }} | tee file
      - if: steps.meta.outputs.tag != 'v1'
        run: echo saw never
      - shell: bash
        continue-on-error: true
        run: false | true; echo saw never
      - {uses: actions/upload-artifact@v4, with: {name: out, path: out/}}
      - uses: codecov/codecov-action@v5
  test:
    needs: build
    runs-on: ${{ matrix.os }}
    strategy:
      fail-fast: false
      matrix: {os: [ubuntu-latest, windows-latest], command: ['true', 'true && false']}
    steps:
      - {uses: actions/download-artifact@v4, with: {name: out, path: in}}
      - run: |
          test ! -e tracked.txt -a ! -e in/.env
          echo "saw ${{ needs.build.outputs.the-tag }} in $(cut -c5- in/file)"
          ${{ matrix.command }}
      - {if: "failure() && matrix.command != 'true'", run: echo saw the failure}
      - {if: "always() && github.ref_type == 'tag'", run: echo saw never}
  after:
    needs: test
    runs-on: ubuntu-latest
    steps: [{run: echo saw never}]
"""
GITLAB = """
stages: [build, test, report, deploy]
default: {image: debian, before_script: [FROM=before]}
variables: {OUT: $CI_PROJECT_DIR/out/deep}
.quiet: {retry: 0, interruptible: true}
build:
  extends: .quiet
  stage: build
  parallel: {matrix: [{PART: [a, b]}]}
  script: ['mkdir -p "$OUT"', 'echo "$FROM $CI_COMMIT_BRANCH" >"$OUT/$PART"']
  artifacts: {paths: ['out/deep/*'], expire_in: 1 week}
test:
  script: ['echo saw $(cat out/deep/a out/deep/b tracked.txt)', 'false | true', echo saw never]
  after_script: ['echo "saw after ${FROM:-alone}"', 'false']
  rules: [{if: $CI_COMMIT_TAG, when: never}, {if: $CI_PIPELINE_SOURCE == "push"}]
alert: {stage: report, when: on_failure, script: [echo saw the failure]}
deploy: {stage: deploy, script: [echo saw never]}
"""
CRONTAB = """
GREETING='saw 100'
0 3 * * * false; false | cat && echo "$GREETING\\%" $(cat) "$(test "$PWD" = "$HOME" && echo home)"%one%two
"""
