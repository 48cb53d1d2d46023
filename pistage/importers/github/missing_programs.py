"""Reports the programs that a job's scripts call, that GitHub's runner has, and that the converted task lacks."""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.nodes import SourcePosition
from pistage.importers.conversion import has_command
from pistage.importers.github.drafts import JobDraft

#: Programs of a runner that a task may lack, by the tool or the Debian package that has them.
_TOOL_OF_PROGRAM: Final = {
    "mvn": "maven",
    "cargo": "rust",
    "aws": "awscli",
    "az": "azure-cli",
    "kind": "kubernetes-kind",
} | {name: name for name in ("go", "java", "gradle", "ant", "helm", "kubectl", "kustomize", "skopeo", "parallel")}
_PACKAGES_OF_PROGRAM: Final = {"xvfb-run": "xvfb xauth", "7z": "p7zip-full"} | {
    name: name for name in ("clang", "clang-format", "clang-tidy", "pigz", "sshpass", "ansible", "podman", "buildah")
}
#: Programs of a runner that the user must install in some other way.
_OTHER_PROGRAMS: Final = re.findall(
    r"\S+",
    "add-apt-repository ansible-playbook apt-key bazel brew bundle cabal chromedriver composer conda dotnet firefox"
    " gcloud geckodriver gem ghc google-chrome julia kotlinc minikube packer php pulumi pwsh rake ruby sam sbt swift"
    " vcpkg",
)
#: The programs in each language's official image.
_PROGRAMS_OF_IMAGE: Final = {"php": "php composer", "ruby": "ruby gem bundle rake", "dotnet": "dotnet", "rust": "cargo"}


def report_missing_programs(job: JobDraft, scripts: str, at: SourcePosition) -> None:
    """Leave a `todo` for each missing program that `scripts` call, unless they also install or define it."""
    job.conversion.spend(len(scripts) // 10)  # from the budget that keeps a huge file from stalling the import
    providing_lines = _providing_lines(scripts)
    in_image = {name for language in job.toolchains for name in _PROGRAMS_OF_IMAGE.get(language, "").split()}
    remedies = _remedies(job)
    words = set(re.findall(r"[\w-]+", scripts))
    for name in sorted((remedies.keys() & words) - in_image):
        stem = name.partition("-")[0]  # installing `clang` or `libclang` is assumed to provide `clang-tidy` too
        if has_command(scripts, name) and not re.search(rf"(?:\b|lib){stem}", providing_lines):
            message = f"'runs-on': the runner had {name}, and this task does not: {remedies[name]}"
            job.conversion.todo(job.task, at, message)


def _providing_lines(scripts: str) -> str:
    """Return the lines that install or download something, or that define a function."""
    lines = "\n".join(re.findall(r"(?m)^.*\b(?:install|curl|wget|function)\b.*|^.*\(\) *\{", scripts))
    # A line such as `go install` uses its program instead of installing it.
    return re.sub(r"(?m)^\s*(?:go|cargo|mvn|gem|bundle|composer|helm|dotnet|brew|conda) .*", "", lines)


def _remedies(job: JobDraft) -> dict[str, str]:
    """Return how the user can add each program of a runner, except those that the job's `tools` have."""
    return {
        **{name: f"add `{tool}: '*'` to 'tools'" for name, tool in _TOOL_OF_PROGRAM.items() if tool not in job.tools},
        **{name: f"add the step `sudo apt-get install {package}`" for name, package in _PACKAGES_OF_PROGRAM.items()},
        **dict.fromkeys(_OTHER_PROGRAMS, "add a step that installs it"),
    }
