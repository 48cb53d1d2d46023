"""Gives a converted GitHub job what its runner had: several toolchains, other programs, and a Docker engine.

A task runs in the official image of one language. Each further toolchain is copied from its own official image: a step
in that image packs it into the workspace, and the first step in the main image unpacks it at the same paths.
"""

from __future__ import annotations

import re
from typing import Final

from pistage.core.values.nodes import MapNode, SourcePosition
from pistage.importers.conversion import Draft, escaped
from pistage.importers.github.artifacts import DOWNLOADS
from pistage.importers.github.docker import LOGIN, add_engine
from pistage.importers.github.drafts import JobDraft
from pistage.importers.github.images import LANGUAGES, languages_in, preparation_for
from pistage.importers.github.programs import engine_user, programs_in, with_called_files
from pistage.value import Frozen


class _Toolchain(Frozen, kw_only=False):
    """The files of a toolchain in its image, and the `PATH` entries and variables that the image sets for it."""

    files: str
    path: str = ""
    variables: str = ""
    before: str = ""  # commands that create the files


#: The toolchains that are statically linked, or need only an old glibc.
_COPIED: Final = {
    # The image's own Python needs that image's libraries, whereas the builds that uv installs are self-contained.
    "python": _Toolchain(
        "opt/python",
        "/opt/python/venv/bin",
        before="pip install uv\nexport UV_PYTHON_INSTALL_DIR=/opt/python\n"
        'uv venv --seed --managed-python --python "${PYTHON_VERSION%.*}" /opt/python/venv\n',
    ),
    "rust": _Toolchain(
        "usr/local/cargo usr/local/rustup",
        "/usr/local/cargo/bin",
        "CARGO_HOME=/usr/local/cargo RUSTUP_HOME=/usr/local/rustup",
    ),
    "go": _Toolchain("usr/local/go", "/go/bin:/usr/local/go/bin", "GOPATH=/go"),
    "node": _Toolchain("usr/local/bin usr/local/include usr/local/lib/node_modules opt"),
    "java": _Toolchain(
        "opt/java usr/share/maven", "/opt/java/openjdk/bin:/usr/share/maven/bin", "JAVA_HOME=/opt/java/openjdk"
    ),
    "gradle": _Toolchain("opt/gradle", "/opt/gradle/bin"),
    "bun": _Toolchain("usr/local/bin/bun usr/local/bin/bunx", "$HOME/.bun/bin"),
    "deno": _Toolchain("usr/bin/deno", "$HOME/.deno/bin"),
    "helm": _Toolchain("usr/bin/helm"),
    "goreleaser": _Toolchain("usr/bin/goreleaser"),
    "trivy": _Toolchain("usr/local/bin/trivy"),
    "hadolint": _Toolchain("bin/hadolint"),
}
#: The images of the other programs of a runner that can be copied.
_OF_RUNNER: Final = {"gradle": "gradle:8", "helm": "alpine/helm:3"}
#: Programs of a runner that the import cannot install.
_MISSING: Final = frozenset(
    re.findall(
        r"\S+",
        "ansible ansible-playbook aws az bazel brew buildah cabal chromedriver conda gcloud geckodriver ghc"
        " julia kotlinc kustomize minikube packer podman pulumi pwsh sam sbt swift vcpkg",
    )
)
_PHP_EXTENSIONS: Final = """\
curl -fsSLo /usr/local/bin/install-php-extensions \\
  https://github.com/mlocati/docker-php-extension-installer/releases/latest/download/install-php-extensions
chmod +x /usr/local/bin/install-php-extensions
install-php-extensions @composer {}
echo memory_limit=-1 >"$PHP_INI_DIR/conf.d/runner.ini"
echo COMPOSER_ALLOW_SUPERUSER=1 >>"$GITHUB_ENV\""""
_IN_PHP_IMAGE: Final = re.compile(
    "ctype|curl|date|dom|fileinfo|filter|hash|iconv|json|libxml|mbstring|mysqlnd|openssl|pcre|pdo|pdo_sqlite|phar|posix"
    "|random|readline|reflection|session|simplexml|sodium|spl|sqlite3?|tokenizer|xml|xmlreader|xmlwriter|zlib"
)


def php_extensions(names: list[str]) -> str:
    """Return the arguments for `install-php-extensions` that add `names` to those of the official image."""
    both = {"mysql": "mysqli pdo_mysql", "pgsql": "pgsql pdo_pgsql"}  # Ubuntu has one package for each pair
    plain = (re.sub(r"^(?:php|ext)-", "", one.lower()).replace("pdo-", "pdo_") for one in names)
    return " ".join(dict.fromkeys(both.get(one, one) for one in plain if not _IN_PHP_IMAGE.fullmatch(one)))


def finish_task(job: JobDraft, runners: list[str], node: MapNode) -> None:
    """Choose the task's image, and add the steps that install what its scripts expect of a runner.

    `runners` has the image that resembles the runner of each matrix job.
    """
    task, at = job.task, node.keys.get("runs-on", node)
    workdirs = [one.get("workdir") or "" for one in task["steps"]]
    workdirs += re.findall(r"""\bcd "?([\w./-]+)""", "\n".join(job.scripts))
    directories = list(dict.fromkeys(["", *workdirs]))[:10]
    scripts = with_called_files("\n".join(job.scripts).replace(LOGIN, "echo"), directories, job.conversion)
    programs, is_container = programs_in(scripts), job.language == "container"
    used = {*job.toolchains, *languages_in(scripts)}
    languages = [one for one in LANGUAGES if one in used]
    tested = languages or (list(LANGUAGES) if job.contexts.has_own_script else [])
    clients = programs & {"cosign", "crane", "oras", "skopeo"} if job.logins else set()
    reason = f"{min(clients)} reads Docker's login" if clients else ""
    add_engine(job, reason or engine_user(programs, tested, directories, job.conversion), at)
    if not is_container:
        defaults = {one: LANGUAGES[one][0] for one in languages} | {
            one: image for one, image in _OF_RUNNER.items() if one in programs
        }
        for name, image in defaults.items():
            job.toolchains[name] = dict.fromkeys(job.scope.jobs, image) | job.toolchains.get(name, {})
        job.images = job.toolchains.pop(languages[0]) if languages else dict(enumerate(runners))
    copies, lines = _copies(job, at)
    if any(one.startswith(f"{DOWNLOADS}/") for one in task.get("files", ())):
        lines.append(f'[ ! -d {DOWNLOADS} ] || mv {DOWNLOADS} "$RUNNER_TEMP"')
    if not is_container and job.scripts:
        lines += _installations(job, scripts, next(iter(languages), ""), at)
    first: list[Draft] = [{"name": "Install what the runner had", "run": escaped("\n".join(lines))}] if lines else []
    image = job.scope.rows.template(job.images)
    task["steps"][:0] = [*copies, *first]
    if not task["steps"] or not all(one.keys() & {"build", "dep"} for one in task["steps"]):
        (first[0] if copies else task)["image"] = image
    if (copies or any("dep" in one for one in task["steps"])) and not job.has_checkout:
        task["workspace"] = "shared"
    _leave_actions(job, image, at)


def _copies(job: JobDraft, at: SourcePosition) -> tuple[list[Draft], list[str]]:
    """Return the steps that pack the further toolchains, and the commands that unpack them."""
    steps: list[Draft] = []
    lines = []
    for name, images in job.toolchains.items():
        if name not in _COPIED or any(one.startswith("pypy") for one in images.values()):
            said = f"{name} cannot be copied to the image of this job: set an 'image' that has both, or install it"
            job.conversion.todo(job.task, at, f"'runs-on': {said}")
            continue
        one, archive = _COPIED[name], f".{name}.tar"
        image = job.scope.rows.template(dict.fromkeys(job.scope.jobs, next(iter(images.values()))) | images)
        run = f"{one.before}tar -cf {archive} -C / {one.files}"
        steps.append({"name": f"Copy {name} from its image", "image": image, "run": run})
        lines.append(f"tar -xf {archive} -C /; rm {archive}")
        lines += [f'echo "{one.path}" >>"$GITHUB_PATH"; PATH={one.path}:$PATH'] if one.path else []
        lines += [f"printf '%s\\n' {one.variables} >>\"$GITHUB_ENV\""] if one.variables else []
    return steps, lines


def _installations(job: JobDraft, scripts: str, language: str, at: SourcePosition) -> list[str]:
    """Return the commands that install other programs of the runner, and report those that stay missing."""
    values = repr([job.contexts.legs, job.contexts.env, job.task["steps"]])
    lines = preparation_for(scripts, values, language).splitlines()
    if language == "php":
        locked = re.findall(r'"require": \{[^}]*', job.conversion.read("composer.lock") or "")
        needs = "".join([job.conversion.read("composer.json") or "", *locked])
        required = re.findall(r'"ext-([\w-]+)"\s*:\s*"[*^~>\d]', needs)
        databases = [
            one
            for one, pattern in (("mysql", "mysql|mariadb"), ("pgsql", "postgres"))
            if re.search(pattern, repr(job.task.get("services")))
        ]
        lines.append(_PHP_EXTENSIONS.format(php_extensions(["zip", *required, *databases])))
        said = "PHP has only the extensions of its image, and those that Composer's files or the workflow name"
        job.conversion.change(at, f"'runs-on': {said}")
    if language == "java" and "mvnw" in scripts:  # the image's value makes the Maven wrapper fail
        lines.append('echo MAVEN_CONFIG= >>"$GITHUB_ENV"')
    installs = "\n".join(re.findall(r"(?m)^.*\b(?:install|curl|wget)\b.*", scripts))
    used = programs_in(scripts)
    missing = [one for one in sorted(used & _MISSING) if not re.search(rf"\b{one.partition('-')[0]}", installs)]
    if language not in {"", "java"}:  # the other images are based on Debian
        missing += sorted(used & {"add-apt-repository", "apt-key"})
    if missing:
        said = f"the runner had {', '.join(missing)}, and the image does not: add a step that installs it"
        job.conversion.todo(job.task, at, f"'runs-on': {said}")
    job.conversion.change(at, "'runs-on': steps run as root in a Linux image, which has fewer programs than a runner")
    if "google-chrome" in scripts:
        job.conversion.change(at, "'runs-on': as root, Chrome starts only with the option --no-sandbox")
    return lines


def _leave_actions(job: JobDraft, image: str, at: SourcePosition) -> None:
    """Name the image of each script that follows a predefined action, in whose container it would otherwise run."""
    is_after_action = False
    for step in job.task["steps"]:
        if is_after_action and "run" in step:
            step["image"] = image
            job.conversion.change(at, "the steps after a release run in a new container, with only the workspace")
        is_after_action = "dep" in step or (is_after_action and "run" not in step)


def share_tools(draft: Draft) -> None:
    """State the default tools once."""
