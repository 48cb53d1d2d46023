"""Finds out whether a GitHub job needs a Docker engine, from its scripts, the files that they run, and manifests."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Iterator
from typing import Final

from pistage.importers.conversion import Conversion

#: Commands whose arguments are never programs.
_PLAIN: Final = re.compile(
    r"echo|printf|cd|pushd|mkdir|rmdir|ls|cp|mv|rm|ln|cat|chmod|chown|touch|grep|sed|tar|git|test|\[\[?|for|case|export"
    r"|apt|apt-get|apk|usermod|groupadd"
)
#: Commands whose arguments name targets, packages or containers instead of programs, as in `make test`.
_TOOLS: Final = re.compile(r"docker|docker-compose|kubectl|helm|npm|pnpm|yarn|bun|make|just|task|pip3?|go|cargo|gh")
#: A word that may precede the name of a command: a keyword, a wrapper, a wrapper's option or an assignment.
_PREFIX: Final = re.compile(r"if|then|elif|else|do|while|until|!|\{|sudo|exec|time|env|-\w*|\w+=.*")
_FILES_MAX: Final = 50  # the most scripts and recipes that are searched for one job
# `conversion.spend` charges units of work to a budget that limits an import. One unit pays for this many characters.
_PARSED_CHARS_PER_UNIT: Final = 20
_READ_CHARS_PER_UNIT: Final = 500
_VARIABLE_CHARS_MAX: Final = 200  # how much of a variable's value is inserted into a recipe
_MANIFESTS_MAX: Final = 10 * _FILES_MAX  # the build files of modules are added only up to this many files in all
_RECIPE_FILES: Final = {
    "make": ("Makefile", "GNUmakefile"),
    "just": ("justfile", "Justfile"),
    "task": ("Taskfile.yml", "Taskfile.yaml"),
}
#: The dependency files of each language.
MANIFESTS: Final = {
    "java": "pom.xml build.gradle build.gradle.kts gradle/libs.versions.toml settings.gradle settings.gradle.kts",
    "go": "go.mod",
    "node": "package.json",
    "python": "pyproject.toml setup.py setup.cfg tox.ini Pipfile requirements.txt requirements-dev.txt"
    " requirements-test.txt requirements/dev.txt requirements/test.txt",
    "rust": "Cargo.toml Cargo.lock",
    "ruby": "Gemfile",
    "php": "composer.json",
    "elixir": "mix.exs",
    "dotnet": "Directory.Packages.props",
}
#: Captures the name of a module in a Maven POM or in Gradle's settings.
_MODULE: Final = r"""<module>([\w./-]+)</module>|(?:include[ (]|,)\s*['"]:?([\w:-]+)['"]"""


def programs_in(scripts: str) -> set[str]:
    """Return every word of `scripts` that may name a program. That includes arguments, as in `timeout 60 php a`."""
    found: set[str] = set()
    for words in _commands(scripts):
        program = words[0]
        if _TOOLS.fullmatch(program):
            found.add(program)
            # A target named `docker`, as in `make docker`, probably needs an engine. For pip, it is only a package.
            if "docker" in words and program != "pip":
                found.add("docker")
        elif _PLAIN.fullmatch(program):
            found.add(program)
        else:
            found.update(words)
    return found


def _commands(scripts: str) -> Iterator[list[str]]:
    """Yield the words of each simple command, without comments, quotes, `_PREFIX` words or a leading `/usr/bin/`."""
    text = re.sub(r"(?m)(?:^|[ \t])#.*", "", scripts.replace("\\\n", " "))
    # Let the default of a variable start a command: `${ENGINE:-docker} run` becomes `(docker} run`.
    text = re.sub(r"\$\{\w+:?-", "(", text)
    for command in re.split(r"[;&|()`\n]", text):
        # Besides quotes, strip the `}` that the substitution above leaves, and Make's `@` prefix.
        words = [re.sub(r"^(?:/usr)?(?:/local)?/bin/", "", one.strip("\"'@}")) for one in command.split()]
        while words and _PREFIX.fullmatch(words[0]):
            word = words.pop(0)
            if word.endswith("=docker"):  # as in `ENGINE=docker make`
                yield ["docker"]
        if words:
            yield words


def with_called_files(scripts: str, directories: list[str], conversion: Conversion) -> str:
    """Append the shell scripts, Make recipes and npm scripts of the repository that `scripts` run."""
    texts = [scripts]
    for text in texts:  # the list grows during the loop, so the called files are searched too
        conversion.spend(len(text) // _PARSED_CHARS_PER_UNIT)
        for words in _commands(text):
            for found in (one for directory in directories for one in _called(words, directory, conversion)):
                if found not in texts and len(texts) < _FILES_MAX:
                    texts.append(found)
    return "\n".join(texts)


def _called(words: list[str], directory: str, conversion: Conversion) -> Iterator[str]:
    """Yield the scripts and recipes of the repository that the command `words` would run in `directory`."""

    def read(name: str) -> str:
        text = conversion.read(posixpath.normpath(posixpath.join(directory, name))) or ""
        conversion.spend(len(text) // _READ_CHARS_PER_UNIT)
        return text

    if words[0] in _RECIPE_FILES:
        yield from _called_recipes(words, read)
    elif words[0] in {"npm", "pnpm", "yarn", "bun"}:
        names = [one for one in words[1:] if one != "run" and not one.startswith("-")]
        if names and names[0]:  # a word is empty if it consisted only of quotes
            yield from _package_scripts(names[0], read("package.json"))
    elif not _PLAIN.fullmatch(words[0]):
        yield from _called_shell_scripts(words, read)


def _called_recipes(words: list[str], read: Callable[[str], str]) -> Iterator[str]:
    """Yield the recipes that a command of Make, Just or Task runs, such as `make -C web test`."""
    program, *arguments = words
    subdirectory = words[words.index("-C") + 1] if "-C" in words[:-1] else ""  # the word after `-C`
    text = "".join(read(posixpath.join(subdirectory, one)) for one in _RECIPE_FILES[program])
    command = f"{program} -C {subdirectory}" if subdirectory else program
    yield from _recipes(command, [one for one in arguments if one != subdirectory], text)


def _called_shell_scripts(words: list[str], read: Callable[[str], str]) -> Iterator[str]:
    """Yield the text of a shell script that is the command, or its first argument as in `bash ci/test.sh`."""
    for path in words[:2]:
        # A relative path that ends in `.sh`, or in a slash and a name without an extension, such as `bin/test`.
        if not re.fullmatch(r"[\w.][\w./-]*(?:/[\w-]+|\.sh)", path):
            continue
        text = read(path)
        is_build_wrapper = path.endswith(("gradlew", "mvnw"))
        if not is_build_wrapper and (path.endswith(".sh") or re.match(r"#!.*sh\b", text)):
            yield text


def _package_scripts(name: str, package_json: str) -> list[str]:
    """Return the script `name` of a package.json, and its `pre` and `post` scripts."""
    # The first pattern captures the inside of the object `scripts`, and the second the value of a key in it.
    scripts = "".join(re.findall(r'"scripts"\s*:\s*\{((?:[^}"]|"(?:[^"\\]|\\.)*")*)', package_json))
    return re.findall(rf'"(?:pre|post)?{re.escape(name)}"\s*:\s*"((?:[^"\\]|\\.)*)"', scripts)


def _recipes(program: str, arguments: list[str], text: str) -> Iterator[str]:
    """Yield the recipes of the targets in `arguments`, from `text`, the content of a Makefile, justfile or Taskfile.

    `program` is the command without its targets, such as `make` or `make -C web`. The prerequisites of a target are
    yielded as a command, such as `make build lint`, which the caller follows in turn.
    """
    # Variables are lines such as `NAME = value` or `NAME := value`.
    variables = dict(re.findall(r"(?m)^(\w+)[ \t]*[:?]?=[ \t]*(.*)", text)) | {"MAKE": "make"}
    # If the command names no target, Task runs `default`, while Make and Just run the file's first target.
    default_targets = ["default"] if program == "task" else re.findall(r"(?m)^(\w[\w.-]*) *:(?!=)", text)[:1]
    targets = [one for one in arguments if re.fullmatch(r"\w[\w./:-]*", one)]
    for target in targets or default_targets:
        # A rule looks like "test: build lint  # comment\n\tpytest". The three groups are the indentation of the target,
        # the prerequisites after its colon, and the recipe: the following lines that are indented further.
        rule = rf"(?m)^( *){re.escape(target)}(?: [^:=\n]*)?:(?!=)([^#\n]*).*((?:\n\1[ \t].*)*)"
        for _, needs, recipe in re.findall(rule, text):
            # Expand `$(NAME)` and `${NAME}`.
            expanded = re.sub(r"\$[({](\w+)[)}]", lambda one: variables.get(one[1], "")[:_VARIABLE_CHARS_MAX], recipe)
            # In a Taskfile, `task: lint` and `deps: [a, b]` call other tasks. Rewrite them as `task` commands.
            yield re.sub(r"\b(?:task|deps): (.*)", lambda one: "task " + re.sub(r"[][,]", " ", one[1]), expanded)
            yield f"{program} {needs}" if needs.strip() else ""


def engine_user(programs: set[str], languages: list[str], directories: list[str], conversion: Conversion) -> str:
    """Return why a job needs a Docker engine, or "" if nothing indicates that.

    Tests with Testcontainers often skip themselves without an engine, so the dependency files of `languages` count too.
    """
    if found := programs & {"docker", "docker-compose", "kind", "k3d", "cross"}:
        return f"it runs {min(found)}"
    return manifest_with("testcontainers|dockertest|pytest-docker|tox-docker", languages, directories, conversion)


def manifest_with(libraries: str, languages: list[str], directories: list[str], conversion: Conversion) -> str:
    """Say which dependency file names a library that matches the regular expression `libraries`, or return ""."""
    names = [name for language in languages for name in MANIFESTS.get(language, "").split()]
    files = [posixpath.normpath(posixpath.join(directory, name)) for directory in directories for name in names]
    for file in files:
        text = conversion.read(file) or ""
        conversion.spend(1 + len(text) // _READ_CHARS_PER_UNIT)
        # In go.mod, the comment `// indirect` marks a library that the project does not use itself.
        library = re.search(rf"(?i)({libraries})(?!.*// indirect)", text)
        if library:
            return f"{file} names {library[1]}"
        if file.endswith("pom.xml") or "settings.gradle" in file:
            # Append the build files of the project's modules, which this loop then reads too.
            room = max(0, _MANIFESTS_MAX - len(files))
            files += _build_files_of_modules(file, text)[:room]
    return ""


def _build_files_of_modules(file: str, text: str) -> list[str]:
    """Return the paths of the build files of the modules that a Maven POM or Gradle's settings list."""
    names = ["pom.xml"] if file.endswith("pom.xml") else ["build.gradle", "build.gradle.kts"]
    # Gradle's module `lib:core` is in the directory `lib/core`.
    modules = ((of_maven or of_gradle).replace(":", "/") for of_maven, of_gradle in re.findall(_MODULE, text))
    return [posixpath.join(posixpath.dirname(file), module, name) for module in modules for name in names]
