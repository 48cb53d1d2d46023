"""Free text that whoever starts a commit's file gives as an input. That person may not push, so it never chooses code.

It is followed through parameters like the free text of `git_values`. Templates may print it only in the places that
ask for `Special.TEXT`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from pistage.core.definition.templates.git_values import paths_printed_in
from pistage.core.definition.templates.runtime_expressions import NEEDS
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.template import Segment
from pistage.core.plans.env_vars import variable_of
from pistage.core.values.nodes import shortened

#: The inputs of predefined actions that are only shown to people. Their others are commands, paths and addresses.
MESSAGE_INPUTS: Final = frozenset({"text", "subject"})
#: Variables that tell shells, loaders, interpreters and package managers what to run, or where to send credentials.
_CHOOSES_CODE: Final = re.compile(
    r"(?:LD|DYLD|BASH|GIT|NODE|NPM|YARN|PNPM|BUN|DENO|PIP|UV|POETRY|CONDA|GEM|BUNDLE|CARGO|RUSTUP|RUSTC|CGO|JAVA|JDK"
    r"|MAVEN|GRADLE|DOTNET|PHP|COMPOSER|LUA|R|CMAKE|DOCKER|HELM|ANSIBLE|SSH|SSL|OPENSSL|SUDO|XDG|PLUGIN|TF_CLI)_.*"
    r"|(?:PYTHON|PERL|RUBY|MAKE|LESS|PG).*|GO(?:ROOT|BIN|TOOLCHAIN|SUMDB|WORK|CACHEPROG)"
    r"|.*(?:PATH|OPTS?|OPTIONS|FLAGS|ARGS|PROXY|CONFIG|HOME|COMMAND|CMD|SHELL|SCRIPT|EDITOR|PAGER|ASKPASS|_RSH)"
    r"|.*(?:ENDPOINT|_BUNDLE|CONFIG_FILE|CONFIG_DIR|REGISTRY|IMAGE|ENDPOINT_URL_.*|_PLUGINS|_SETTINGS_MODULE)"
    r"|(?:.*_)?(?:URL|URI|DSN|HOST|SERVER|ADDR|ADDRESS|CREDENTIALS(?:_FILE)?)|AWS_PROFILE|CLOUDSDK_.*"
    r"|ENV|IFS|PS[0-4]|ZDOTDIR|CC|CXX|CPP|LD|AR|RUSTC|VISUAL|BROWSER|TMPDIR|PHPRC|PSQLRC|WGETRC|NETRC",
    re.IGNORECASE,
)


def input_texts_in(segments: Sequence[Segment], scope: Scope) -> Iterator[str]:
    """The inputs and outputs with such text that a template prints, by their names. What it only compares is none."""
    for path in paths_printed_in(segments):
        if (entry := scope.entries.get(path[0])) is not None:
            yield from filter(None, [entry.input_text])
        elif path[0] in scope.text_inputs:
            yield path[0]
        elif path[0] == NEEDS and scope.has_given_text and not (scope.late and path[1:] in scope.late.closed):
            yield ".".join(path)  # every step has the inputs in its variables, and may copy them into an output


def chooses_code(variable: str) -> bool:
    """Whether well-known programs take what they run from this environment variable."""
    return _CHOOSES_CODE.fullmatch(variable) is not None


def problem_of_text(name: str, place: str = "here") -> tuple[str, str]:
    """The message and the hint for a name of `input_texts_in` in a place that is not for text."""
    closed = "give it 'options', or a type such as version, date or integer; a 'pattern' is not enough"
    if name.startswith(f"{NEEDS}."):
        message = f"'.{shortened(name)}' may repeat free text given to this run, and could choose code {place}"
        return message, f"start the run without free text; or where the output is declared, {closed}"
    message = f"the input '{shortened(name)}' is free text of whoever starts the run, and could choose code {place}"
    return message, f'read "${variable_of(shortened(name, 40))}" in a script; or {closed}'
