# The checks of Pistage that need no engine: `pistage run` runs them on the working tree.
name: CI
on: {push: [main], pull_request: true}
uses:
  check:
    image: python:3.13
    timeout: 30m
    reports: {junit: junit.xml}
    steps:
      - name: install
        # What is downloaded, since a virtual environment works only at the path where it was made.
        env: {PIP_CACHE_DIR: .venv-cache/pip, UV_CACHE_DIR: .venv-cache/uv}
        cache: {paths: [.venv-cache], key: packages, files: [pyproject.toml, requirements-dev.txt]}
        run: scripts/venv dev
      - name: lint
        cache: {paths: [.mypy_cache, .ruff_cache], key: lint, files: [requirements-dev.txt]}
        run: scripts/lint
      - name: unit tests
        run: .venv/bin/python -m pytest -q --junitxml=junit.xml
