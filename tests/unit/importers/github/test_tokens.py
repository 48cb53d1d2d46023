"""The warning that GitHub Packages refuses the token which replaces GITHUB_TOKEN."""

import pytest

from tests.support.importers.imports import said, workflow

TOKEN = "env: {TOKEN: '${{ secrets.GITHUB_TOKEN }}'}"
INSTALL = f"{{run: npm ci, {TOKEN}}}"
SET_UP = "{uses: actions/setup-node@v4, with: {registry-url: 'https://npm.pkg.github.com'}}"


@pytest.mark.parametrize(
    ("steps", "job", "files", "scope"),
    [
        (INSTALL, "permissions: {packages: read},", {}, "read"),
        (INSTALL, "permissions: {packages: write},", {}, "write"),
        ("{run: npm ci}", f"permissions: {{packages: read}}, {TOKEN},", {}, "read"),
        (f"{SET_UP}, {INSTALL}", "", {}, "read"),
        (f"{{run: 'docker login -p $TOKEN ghcr.io', {TOKEN}}}", "", {}, "read"),
        (INSTALL, "", {".npmrc": "@shop:registry=https://npm.pkg.github.com"}, "read"),
        (INSTALL, "", {"pom.xml": "<url>https://maven.pkg.github.com/shop/a</url>"}, "read"),
    ],
)
def test_job_that_gives_its_token_to_github_packages_is_reported(
    steps: str, job: str, files: dict[str, str], scope: str
) -> None:
    assert f"personal access token with {scope}:packages" in said(workflow(steps, job), "changed", files)


@pytest.mark.parametrize(
    ("steps", "job"),
    [
        (INSTALL, ""),
        (INSTALL, "permissions: {packages: none},"),
        (f"{SET_UP}, {{run: npm ci}}", "permissions: {packages: read},"),
    ],
)
def test_job_without_the_token_or_without_packages_is_not_reported(steps: str, job: str) -> None:
    assert "GitHub Packages" not in said(workflow(steps, job), "changed")
