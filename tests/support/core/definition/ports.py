"""Definitions as other tools write them."""

from dataclasses import dataclass

MAIN, OTHER, TAG = "refs/heads/main", "refs/heads/other", "refs/tags/v1"


@dataclass(frozen=True)
class Port:
    """A file, and what it is after its hints. What stands in «» there is taken from a hint, word for word.

    `runs` has for a ref what runs: the task, the image and the name of each step.
    """

    original: str
    ported: str
    runs: dict[str, list[str]]


PORTS = {
    "GitHub, Python": Port(
        """
name: Package
on: {push: {branches: [main]}}
concurrency: {group: '${{ github.ref }}', cancel-in-progress: true}
jobs:
  test:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    strategy: {matrix: {python-version: ['3.12', '3.13']}}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: {python-version: '${{ matrix.python-version }}'}
      - {name: install, run: pip install .}
      - name: test
        run: pytest --junitxml=${{ matrix.python-version }}.xml
        working-directory: tests
""",
        """
name: Package
«on: {push: [main]}»
concurrency: {group: '«{{ .git.ref }}»', «overflow: cancel-old»}
uses:
  test:
    «timeout: 10m»
    «fail_fast: true»
    matrix: {«python_version»: ['3.12', '3.13']}
    steps:
      - name: install
        «image: python:{{ .matrix.python_version }}»
        run: pip install .
      - name: test
        run: pytest --junitxml=«"$PISTAGE_MATRIX_PYTHON_VERSION"».xml
        «workdir: /workspace/tests»
""",
        {MAIN: [f"test python:{one} {step}" for one in ("3.12", "3.13") for step in ("install", "test")]},
    ),
    "GitHub, npm": Port(
        """
name: Publish
on: push
jobs:
  build:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - {uses: actions/setup-node@v4, with: {node-version: 22.x}}
      - {name: build, run: npm run build}
      - {uses: actions/upload-artifact@v4, with: {name: dist, path: dist/}}
  publish:
    needs: build
    if: success() && (github.ref == 'refs/heads/main' || startsWith(github.ref, 'refs/tags/'))
    runs-on: ubuntu-latest
    container: node:22
    steps:
      - {uses: actions/download-artifact@v4, with: {name: dist, path: dist/}}
      - name: publish
        run: npm publish dist --tag "$GITHUB_SHA"
        env: {NODE_AUTH_TOKEN: '${{ secrets.NPM_TOKEN }}'}
""",
        """
name: Publish
«on: {push: true, tag: true}»
uses:
  build:
    «artifacts: {dist: [dist/]}»
    steps:
      - {name: build, «image: node:22», run: npm run build}
  publish:
    needs: build
    «when: (.git.ref == 'refs/heads/main' or ('refs/tags/' in .git.ref))»
    «files: {dist/: »build.dist}
    steps:
      - name: publish
        «image: node:22»
        run: npm publish dist --tag "«$PISTAGE_GIT_COMMIT»"
        «secrets: {NODE_AUTH_TOKEN: npm-token}»
""",
        {OTHER: ["build node:22 build"]}
        | {ref: ["build node:22 build", "publish node:22 publish"] for ref in (MAIN, TAG)},
    ),
    "GitLab, Ruby": Port(
        """
image: ruby:3.3
stages: [build, test, deploy]
variables: {RAILS_ENV: test}
.bundled: {before_script: [bundle install]}
assets:
  extends: .bundled
  stage: build
  script: [rake assets]
  artifacts: {paths: [public/assets/]}
spec-all:
  services: ['postgres:16']
  script: [rspec]
deploy:
  stage: deploy
  rules: [{if: $CI_COMMIT_TAG, when: never}, {if: '$CI_COMMIT_BRANCH == "main"'}]
  script: [cap deploy $CI_COMMIT_SHA]
""",
        """
«name: »Shop
«on: {push: true, tag: true}»
«env: »{RAILS_ENV: test}
uses:
  assets:
    «artifacts: {files: {paths: [public/assets/], missing: ignore}}»
    steps: [{image: 'ruby:3.3', run: [bundle install, rake assets]}]
  spec-all:
    «needs: [assets]»
    «files: {public/assets: assets.files}»
    «services: {postgres: {image: 'postgres:16'}}»
    steps: [{image: 'ruby:3.3', run: [rspec]}]
  deploy:
    «needs: [assets, spec-all]»
    «files: {public/assets: assets.files}»
    «when: not (.git.tag != '') and .git.branch == 'main'»
    steps: [{image: 'ruby:3.3', run: [cap deploy «$PISTAGE_GIT_COMMIT»]}]
""",
        {
            TAG: ["assets ruby:3.3 bundle install", "spec-all ruby:3.3 rspec"],
            MAIN: [
                "assets ruby:3.3 bundle install",
                "spec-all ruby:3.3 rspec",
                "deploy ruby:3.3 cap deploy $PISTAGE_GIT_COMMIT",
            ],
        },
    ),
    "Woodpecker, Go": Port(
        """
matrix: {GO: ['1.24']}
steps:
  - {name: test, image: 'golang:${GO}', commands: [go test ./...]}
  - name: release
    image: plugins/release
    settings: {title: '${CI_COMMIT_TAG}'}
    environment: {TOKEN: {from_secret: upload}}
    when: [{event: tag}, {event: push, branch: main}]
""",
        """
«name: »Release
«on: {push: true, tag: true, pull_request: true}»
uses:
  main:
    matrix: {GO: ['1.24']}
    «env: {GO: '{{ .matrix.GO }}'}»
    steps:
      - {name: test, image: 'golang:«{{ .matrix.GO }}»', run: [go test ./...]}
      - name: release
        image: plugins/release
        settings: {title: "«{{ .git.tag }}»"}
        «secrets: {TOKEN: upload}»
        «when: .git.event == 'tag' or .git.event == 'push' and .git.branch == 'main'»
""",
        {OTHER: ["main golang:1.24 test"]}
        | {ref: ["main golang:1.24 test", "main plugins/release release"] for ref in (MAIN, TAG)},
    ),
    "Dagu": Port(
        """
params: [{DAY: monday}]
steps:
  - {name: count, command: wc -l $DAY, output: LINES}
  - {name: tell, command: echo $LINES, depends: count, retryPolicy: {limit: 2}}
""",
        """
«name: »Count
«retry: 0»
image: alpine
with: {DAY: monday}
«env: {DAY: '{{ .DAY }}'}»
uses:
  count:
    «outputs: [LINES]»
    run: wc -l $DAY >«"$PISTAGE_OUTPUTS/LINES"»
  tell:
    «needs: [count]»
    «env: {LINES: '{{ .needs.»count«.outputs.LINES }}'}»
    «retry: {limit: 2}»
    run: echo $LINES
""",
        {MAIN: ['count alpine wc -l $DAY >"$PISTAGE_OUTPUTS/LINES"', "tell alpine echo $LINES"]},
    ),
}
