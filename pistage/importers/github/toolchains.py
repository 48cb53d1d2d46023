"""Gives a converted GitHub job a substitute for its runner: an image, fixed packages, `tools` and a Docker engine.

Only the runner's label, set-up actions and the repository's manifests choose the image and the tools. Scripts matter in
just two cases: a job that calls `rustup` gets the Rust image, and a job that calls `docker` gets a Docker engine.

A language is provided either by its official image (`job.toolchains`) or as an entry of `tools` (`job.tools`). Both
hold a value for each matrix job, by its index. For example, `{"node": {0: "20", 1: "22"}}` in `job.tools` becomes
`node: "{{ .matrix.v }}"`, if the matrix variable `v` has these versions.
"""

from __future__ import annotations

import posixpath
import re
from typing import Final

from pistage.core.values.nodes import MapNode, SourcePosition
from pistage.importers.conversion import Draft, escaped
from pistage.importers.declared_versions import DEFAULT_VERSIONS, version_of
from pistage.importers.github.artifacts import DOWNLOADS
from pistage.importers.github.checkout import set_aside_commands
from pistage.importers.github.docker import LOGIN, add_engine, remove_contexts
from pistage.importers.github.drafts import JobDraft
from pistage.importers.github.images import RUST_IMAGE
from pistage.importers.github.manifests import engine_reason, has_file, report_browsers, rust_channel
from pistage.importers.github.missing_programs import report_missing_programs
from pistage.importers.github.runner import RUNNER_USER, runner_steps

#: The tools that every job gets. Node and Python have only an upper bound, so that the package resolver can pick older
#: releases if a set-up action asks for an old toolchain.
_DEFAULT_TOOLS: Final = {"node": "<23", "python": "<3.13", "gh": "*", "go-yq": "*"}
_GO_FILES: Final = ("go.mod", "go.work")
_JAVA_FILES: Final = ("pom.xml", "build.gradle", "build.gradle.kts")
_JAVA_OF_RUNNER: Final = "17"
# The results of `rust_channel` that are not versions.
_ANY_RUST: Final = "*"
_RUSTUP_ONLY: Final = ""  # a toolchain that only rustup can install
_OWN_IMAGE: Final = "container"  # the `job.language` of a job that names an image of its own
_PHP_EXTENSIONS: Final = """\
curl -fsSLo /usr/local/bin/install-php-extensions \\
  https://github.com/mlocati/docker-php-extension-installer/releases/latest/download/install-php-extensions
chmod +x /usr/local/bin/install-php-extensions
sudo install-php-extensions @composer {}
echo memory_limit=-1 >"$PHP_INI_DIR/conf.d/runner.ini"
echo COMPOSER_ALLOW_SUPERUSER=1 >>"$GITHUB_ENV\""""
#: Matches the extensions that the official PHP image already has.
_IN_PHP_IMAGE: Final = re.compile(
    "ctype|curl|date|dom|fileinfo|filter|hash|iconv|json|libxml|mbstring|mysqlnd|openssl|pcre|pdo|pdo_sqlite|phar|posix"
    "|random|readline|reflection|session|simplexml|sodium|spl|sqlite3?|tokenizer|xml|xmlreader|xmlwriter|zlib"
)
#: Matches a script that needs rustup, because it has `rustup …` or `cargo +TOOLCHAIN` outside of a comment.
USES_RUSTUP: Final = re.compile(r"(?m)^[^#\n]*?(?:(?<![\w.-])rustup |\bcargo \+)")


def php_extensions(names: list[str]) -> str:
    """Return the arguments for `install-php-extensions` that add `names` to those of the official image."""
    pairs = {"mysql": "mysqli pdo_mysql", "pgsql": "pgsql pdo_pgsql"}  # Ubuntu has one package for each pair
    # For example, `ext-intl` becomes `intl`, and `php-pdo-mysql` becomes `pdo_mysql`.
    normalized = (re.sub(r"^(?:php-|ext-)?(?:zend-)?", "", one.lower()).replace("pdo-", "pdo_") for one in names)
    missing = (pairs.get(one, one) for one in normalized if not _IN_PHP_IMAGE.fullmatch(one))
    return " ".join(dict.fromkeys(missing))


def finish_task(job: JobDraft, runners: list[str], node: MapNode) -> None:
    """Set the task's image and tools, and add the steps that install the other programs of a runner.

    `runners` has the image that resembles the runner of each matrix job.
    """
    task = job.task
    at = node.keys.get("runs-on", node)
    scripts = "\n".join(job.scripts).replace(LOGIN, "echo")  # a converted registry login does not count as a command
    directories = _manifest_directories(task, scripts)
    add_engine(job, engine_reason(job, scripts, directories), at)

    # The runner is imitated only if a script may need more programs than a plain image has, and if neither the job nor
    # the user of the import has chosen an image.
    imitates_runner = job.runs_programs and job.language != _OWN_IMAGE and not job.conversion.image
    setup_steps: list[Draft] = []
    if imitates_runner:
        setup_steps = runner_steps()
        task["user"] = RUNNER_USER
        _add_default_tools(job, scripts, directories)
        report_missing_programs(job, scripts, at)
        report_browsers(job, directories, at)
    _choose_images(job, runners, at)

    remove_contexts(task["steps"])  # adds steps that delete the copies of the workspace from which images were built
    commands = _preparation_commands(job, at)
    if commands:
        setup_steps.append({"name": "Prepare the task", "run": escaped("\n".join(commands))})
    image = job.scope.rows.template(job.images)  # one template for the images of all matrix jobs
    task["steps"][:0] = setup_steps

    if not _has_only_builds_and_actions(task):
        task["image"] = image
        task["tools"] = {name: _version_template(job, versions) for name, versions in job.tools.items()}
    if any("dep" in step for step in task["steps"]) and not job.needs_checkout:
        task["workspace"] = "shared"
    _new_container_after_actions(job, image, at, imitates_runner=imitates_runner)


def _has_only_builds_and_actions(task: Draft) -> bool:
    """Return whether the task has steps, and each builds an image (`build`) or runs a predefined action (`dep`)."""
    return bool(task["steps"]) and all(step.keys() & {"build", "dep"} for step in task["steps"])


def _manifest_directories(task: Draft, scripts: str) -> list[str]:
    """Return where to look for manifests: the root (""), and the first few directories that the steps work in."""
    workdirs = [step.get("workdir") or "" for step in task["steps"]]
    cd_targets = re.findall(r"""\bcd "?([\w./-]+)""", scripts)
    return list(dict.fromkeys(["", *workdirs, *cd_targets]))[:10]


def _add_default_tools(job: JobDraft, scripts: str, directories: list[str]) -> None:
    """Add the tools that every job gets, and a runner's toolchain for each manifest of the repository.

    A version that a set-up action asked for takes precedence over these defaults.
    """
    has_no_language = not (job.toolchains or job.tools)
    if _has_manifest(job, directories, "composer.json") and has_no_language:
        job.toolchains["php"] = dict.fromkeys(job.scope.jobs, f"php:{DEFAULT_VERSIONS['php']}")
    defaults = dict(_DEFAULT_TOOLS)
    if "python" not in job.tools:
        defaults["pyyaml"] = "*"
    _add_go(job, directories, defaults)
    _add_java(job, directories, defaults)
    _add_rust(job, scripts, directories, defaults)
    for name, version in defaults.items():
        job.tools[name] = dict.fromkeys(job.scope.jobs, version) | job.tools.get(name, {})


def _add_go(job: JobDraft, directories: list[str], defaults: dict[str, str]) -> None:
    """Add Go to `defaults`, which maps tools to versions, if the job works on a Go module."""
    if not _has_manifest(job, directories, *_GO_FILES) or "go" in job.tools:
        return
    version = _declared_version(job, directories, "go", _GO_FILES)
    # From 1.21 on, Go downloads a newer toolchain if a module needs one, as it would on a runner.
    can_switch = [int(number) for number in version.split(".")] >= [1, 21]
    defaults["go"] = version if can_switch else DEFAULT_VERSIONS["go"]
    job.task.setdefault("env", {}).setdefault("GOTOOLCHAIN", "auto")


def _add_java(job: JobDraft, directories: list[str], defaults: dict[str, str]) -> None:
    """Add Java and its build tools to `defaults` if the job works on a Maven or Gradle project."""
    if not _has_manifest(job, directories, *_JAVA_FILES):
        return
    declared = _declared_version(job, directories, "java", _JAVA_FILES, _JAVA_OF_RUNNER)
    defaults["java"] = max(_JAVA_OF_RUNNER, declared, key=int)
    defaults["maven"] = "3"
    if not _has_manifest(job, directories, "gradlew", "pom.xml"):  # a Gradle project without its wrapper
        defaults["gradle"] = "*"


def _add_rust(job: JobDraft, scripts: str, directories: list[str], defaults: dict[str, str]) -> None:
    """Give the job the Rust image if it needs rustup. Otherwise add Rust to `defaults` if it has a Rust project."""
    is_rust_project = _has_manifest(job, directories, "Cargo.toml")
    channel = rust_channel(job, _ANY_RUST) if is_rust_project else None
    if USES_RUSTUP.search(scripts) or (channel == _RUSTUP_ONLY and not job.toolchains):
        job.tools.pop("rust", None)
        job.toolchains.setdefault("rust", dict.fromkeys(job.scope.jobs, RUST_IMAGE))
        return
    if channel is None or channel == _RUSTUP_ONLY or "rust" in job.toolchains:
        return
    if channel == _ANY_RUST:
        defaults["rust"] = _declared_version(job, directories, "rust", ("Cargo.toml",))
    else:
        defaults["rust"] = channel


def _has_manifest(job: JobDraft, directories: list[str], *names: str) -> bool:
    """Return whether the job checks out a file with one of the `names` in one of the `directories`."""
    paths = [posixpath.join(directory, name) for directory in directories for name in names]
    return job.needs_checkout and has_file(job, paths)


def _declared_version(
    job: JobDraft, directories: list[str], language: str, manifests: tuple[str, ...], default: str = ""
) -> str:
    """Return the version of `language` that the first directory with one of the `manifests` declares."""
    directory = next(one for one in directories if has_file(job, [posixpath.join(one, name) for name in manifests]))

    def read(name: str) -> str | None:
        return job.conversion.read(posixpath.normpath(posixpath.join(directory, name)))

    return version_of(language, read, default)


def _version_template(job: JobDraft, versions: dict[int, str]) -> str:
    """Return a tool's version. A matrix job that skips the set-up action gets that of another job."""
    fallback = next(iter(versions.values()))
    return job.scope.rows.template(dict.fromkeys(job.scope.jobs, fallback) | versions)


def _choose_images(job: JobDraft, runners: list[str], at: SourcePosition) -> None:
    """Set `job.images`. The first language that needs its official image gets it, and each other leaves a `todo`."""
    languages = list(job.toolchains)
    has_own_image = job.language == _OWN_IMAGE
    users_image = job.conversion.image  # chosen for the whole import
    if not has_own_image:
        common_image = users_image or ("alpine:3" if _needs_only_a_shell(job) else "")
        job.images = {index: common_image or runner_image for index, runner_image in enumerate(runners)}
        if users_image and job.runs_programs:  # another shell would silently skip conditional steps
            job.task["shell"] = "bash -e"
        if languages:
            job.language = languages.pop(0)
            job.images |= job.toolchains[job.language]
    for name in languages:
        message = f"{name} needs its official image, but this job has another: set an 'image' that has both"
        job.conversion.todo(job.task, at, f"'runs-on': {message}")
    if job.runs_programs and job.language != _OWN_IMAGE:
        user = " as the image's user" if users_image else ""
        job.conversion.change(at, f"'runs-on': steps run{user} in an image, which has fewer programs than a runner")


def _needs_only_a_shell(job: JobDraft) -> bool:
    """Return whether the task only builds images, apart from the generated scripts that prepare those builds."""
    steps = job.task["steps"]
    only_builds = not job.runs_programs and any("build" in one for one in steps)
    scripts_only_prepare = all(one.get("name") == "Prepare the next step" for one in steps if "run" in one)
    return only_builds and scripts_only_prepare


def _preparation_commands(job: JobDraft, at: SourcePosition) -> list[str]:
    """Return the commands that complete a language's official image, and that move files out of the workspace."""
    lines = []
    if any(one.startswith(f"{DOWNLOADS}/") for one in job.task.get("files", ())):
        lines.append(f'[ ! -d {DOWNLOADS} ] || mv {DOWNLOADS} "$RUNNER_TEMP"')
    lines += set_aside_commands(job)
    if job.language == "rust":
        lines.append("rustup set profile default; rustup component add clippy rustfmt")
    if job.language == "php":
        extensions = ["zip", *_composer_extensions(job), *_database_extensions(job)]
        lines.append(_PHP_EXTENSIONS.format(php_extensions(extensions)))
        message = "PHP has only the extensions of its image, and those that Composer's files or the workflow name"
        job.conversion.change(at, f"'runs-on': {message}")
    return lines


def _composer_extensions(job: JobDraft) -> list[str]:
    """Return the PHP extensions that Composer's files require, with entries such as `"ext-intl": "*"`."""
    locked_requirements = re.findall(r'"require": \{[^}]*', job.conversion.read("composer.lock") or "")
    requirements = "".join([job.conversion.read("composer.json") or "", *locked_requirements])
    return re.findall(r'"ext-([\w-]+)"\s*:\s*"[*^~>\d]', requirements)


def _database_extensions(job: JobDraft) -> list[str]:
    """Return the PHP extensions for the databases among the task's services."""
    services = repr(job.task.get("services"))  # as text, in which to search for the names of database images
    image_patterns = {"mysql": "mysql|mariadb", "pgsql": "postgres"}
    return [extension for extension, pattern in image_patterns.items() if re.search(pattern, services)]


def _new_container_after_actions(job: JobDraft, image: str, at: SourcePosition, *, imitates_runner: bool) -> None:
    """Set `image` on the first script after a predefined action. It would otherwise run in the action's container."""
    steps: list[Draft] = []
    is_after_action = False
    for step in job.task["steps"]:
        if is_after_action and "run" in step:
            in_new_container = [*runner_steps(), step] if imitates_runner else [step]
            in_new_container[0]["image"] = image
            steps += in_new_container
            # The only predefined action that the importer generates is "Publish Release".
            message = "the steps after a release run in a new container, which keeps only the workspace"
            job.conversion.change(at, message)
        else:
            steps.append(step)
        if "dep" in step:
            is_after_action = True
        elif "run" in step:
            is_after_action = False
    job.task["steps"][:] = steps
