# The checks of Pistage that need no engine: `pistage run` runs them on the working tree.
name: CI
on: {push: [main], pull_request: true}
image: python:3.13
timeout: 30m
x-install: &install
  name: install
  # What is downloaded, since a virtual environment works only at the path where it was made.
  env: {PIP_CACHE_DIR: .venv-cache/pip, UV_CACHE_DIR: .venv-cache/uv}
  cache: {paths: [.venv-cache], key: packages, files: [pyproject.toml, requirements-dev.txt]}
  run: scripts/venv dev
tasks:
  lint:
    reuse: true
    steps:
      - *install
      - name: lint
        cache: {paths: [.mypy_cache, .ruff_cache], key: lint, files: [requirements-dev.txt]}
        # A task with `reuse` has no .git, and scripts/lint has Git list the files that are not ignored.
        run: git init -q && scripts/lint
  unit:
    reuse:
      paths:
        - pistage
        - tests
        - conf
        - scripts
        - pyproject.toml
        - requirements-dev.txt
        - launcher/inputs.sha256
        - README.md
        - CONTRIBUTING.md
        - docs
    reports: {junit: junit.xml}
    steps:
      - *install
      - name: unit tests
        run: .venv/bin/python -m pytest -q --junitxml=junit.xml
