# The checks of Pistage that need no engine and no root: `pistage run` runs them on the working tree.
name: CI
on: {push: [main], pull_request: true}
uses:
  check:
    image: python:3.13
    timeout: 30m
    reports: {junit: junit.xml}
    steps:
      - name: install
        cache: {paths: [.venv], key: venv-3.13, files: [pyproject.toml, requirements-dev.txt]}
        run: scripts/venv dev
      - name: lint
        cache: {paths: [.mypy_cache, .ruff_cache], key: lint, files: [requirements-dev.txt]}
        run: scripts/lint
      - name: unit tests
        run: .venv/bin/python -m pytest -q --junitxml=junit.xml
