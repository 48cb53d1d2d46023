# The jobs `lint` and `rootless` of scripts/test. `pistage run` runs them on the working tree.
name: CI
on: {push: [main], pull_request: true}
image: python:3.15
timeout: 30m
x-install: &install
  name: install
  # What is downloaded, since a virtual environment works only at the path where it was made.
  env: {PIP_CACHE_DIR: .venv-cache/pip, UV_CACHE_DIR: .venv-cache/uv}
  cache: {paths: [.venv-cache], key: packages, files: [pyproject.toml, requirements-dev.txt], fallback: true}
  run: scripts/venv dev
tasks:
  lint:
    reuse: true
    steps:
      - *install
      - name: lint
        cache: {paths: [.mypy_cache, .ruff_cache], key: lint, files: [requirements-dev.txt], fallback: true}
        # A task with `reuse` has no .git, and scripts/lint has Git list the files that are not ignored.
        run: git init -q && scripts/test lint
  rootless:
    reuse: true
    split:
      files:
        - tests/unit/**/test_*.py
        - tests/released/**/test_*.py
        - tests/integration/**/test_*.py
        # The files with the job's end-to-end journeys.
        - tests/system/cli/local/test_embedded.py
        - tests/system/e2e/test_artifact_replication.py
        - tests/system/e2e/test_placement.py
      jobs: 4
    reports: {junit: junit.xml}
    steps:
      - *install
      - name: tests
        run: xargs scripts/test rootless --junitxml=junit.xml <"$PISTAGE_SPLIT"
