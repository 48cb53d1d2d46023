"""Restrictions on free-text inputs in manual runs of a repository's pipeline file.

The user who starts such a run may lack push access, so the text that they enter must never choose which code runs.
Parameters derived from the text are restricted too, as `git_values` does for commit messages. Templates may insert the
text only into keys that allow `SpecialValues.TEXT`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Final

from pistage.core.definition.templates.git_values import paths_printed_in
from pistage.core.definition.templates.runtime_expressions import NEEDS
from pistage.core.definition.templates.scope import Scope
from pistage.core.definition.templates.template import Segment
from pistage.core.definition.templates.upstream_values import UPSTREAM_TEXT
from pistage.core.plans.env_vars import variable_of
from pistage.core.values.nodes import shortened

#: The inputs of predefined actions that are only displayed. Their other inputs are commands, paths and addresses.
MESSAGE_INPUTS: Final = frozenset({"text", "subject", "notes"})
#: Programs that read many variables with their own prefix, such as NODE_OPTIONS.
_TOOLS: Final = (
    "GIT|NODE|NPM|YARN|PNPM|BUN|DENO|PYTHON|PIP|UV|POETRY|CONDA|PERL|RUBY|GEM|BUNDLE|CARGO|RUSTUP|RUSTC|CGO|JAVA|JDK"
    "|MAVEN|GRADLE|DOTNET|PHP|COMPOSER|LUA|R|MAKE|CMAKE|DOCKER|HELM|ANSIBLE|SSH|SSL|OPENSSL|PG"
)
#: Variables that control what shells, loaders, interpreters and package managers run, or where they send credentials.
_CHOOSES_CODE: Final = re.compile(
    # Anything with a program's prefix: NODE_OPTIONS, LD_PRELOAD.
    rf"(?:{_TOOLS}|LD|DYLD|BASH|LESS|SUDO|XDG|PLUGIN|TF_CLI|CLOUDSDK)_.*"
    # Prefixes without an underscore: PYTHONSTARTUP, PGHOST (but not PGP_KEY), RUBYOPT, LESSOPEN, GOROOT.
    r"|(?:PYTHON|PG(?!P(?:_|$))|PERL(?:5|LIB|IO|DB|DOC)|RUBY(?:OPT|LIB|GEMS)|MAKE(?:FILE|OVERRIDES)).*|PERL|RUBY|MAKE"
    r"|LESS(?:OPEN|CLOSE|EDIT|ECHO|KEY.*|GLOBALTAGS)?|GO(?:ROOT|BIN|TOOLCHAIN|SUMDB|WORK|CACHEPROG)"
    # Typical suffixes of any program: CLASSPATH, CFLAGS, KUBECONFIG, AWS_CA_BUNDLE, SVN_EDITOR.
    r"|.*(?:PATH|OPTS|OPTIONS|FLAGS|ARGS|PROXY|CONFIG|HOME|COMMAND|CMD|PAGER|ASKPASS|_RSH)"
    r"|.*(?:ENDPOINT|_BUNDLE|CONFIG_FILE|CONFIG_DIR|REGISTRY|IMAGE|ENDPOINT_URL_.*|_PLUGINS|_SETTINGS_MODULE)"
    r"|(?:.*_|SVN|HG|CVS)?(?:OPT|SHELL|SCRIPT|EDITOR)"
    # Addresses and accounts: DATABASE_URL, VAULT_ADDR.
    r"|(?:.*_)?(?:URL|URI|DSN|HOST|SERVER|ADDR|ADDRESS|CREDENTIALS(?:_FILE)?)|AWS_PROFILE"
    # Single variables of shells, compilers and other programs.
    r"|ENV|IFS|PS[0-4]|ZDOTDIR|CC|CXX|CPP|LD|AR|RUSTC|VISUAL|BROWSER|TMPDIR|PHPRC|PSQLRC|WGETRC|NETRC",
    re.IGNORECASE,
)
#: Variables that resemble those above, but only hold a label or a link for people to read, such as NODE_VERSION,
#: TICKET_URL and EMAIL_ADDRESS.
_DESCRIBES: Final = re.compile(
    rf"(?:{_TOOLS})_(?:VERSION|TAG|ID|NAME|BRANCH|REF|SHA|COMMIT|(?:COMMIT_|TAG_)?MESSAGE)"
    r"|(?:.*_)?(?:TICKET|ISSUE|BUG|STORY|INCIDENT|PR|MR|(?:PULL|MERGE|CHANGE)_REQUEST|REVIEW|DOCS?|DOCUMENTATION"
    r"|CHANGELOG|NOTES?|RUNBOOK|ANNOUNCEMENT)_UR[LI]"
    r"|(?:.*_)?(?:E?MAIL_ADDRESS|FEATURE_FLAGS|XPATH|JSONPATH)|NODE_(?:ENV|COUNT)",
    re.IGNORECASE,
)


def input_texts_in(segments: Sequence[Segment], scope: Scope) -> Iterator[str]:
    """Yield the names of the values in a template's output that may hold arbitrary text from a user.

    These values are the run's free-text inputs, and the task outputs into which a step could have copied such an input.
    Values that the template only compares are ignored.
    """
    for path in paths_printed_in(segments):  # `{{ .a.b }}` has the path ("a", "b")
        name = path[0]
        entry = scope.entries.get(name)
        if entry is not None:
            if entry.input_text:  # the name of the free-text input that this parameter is, or is derived from
                yield entry.input_text
        elif name in scope.text_inputs:
            yield name
        elif name == NEEDS and scope.has_given_text:
            # The template reads an output of another task. Every step gets the inputs as variables, and may have copied
            # one into that output. `closed` lists the outputs whose declaration rules out free text.
            path_below_needs = path[1:]
            is_restricted = scope.late and path_below_needs in scope.late.closed
            if not is_restricted:
                yield ".".join(path)


def chooses_code(variable: str) -> bool:
    """Return whether this environment variable controls which code well-known programs run."""
    return _CHOOSES_CODE.fullmatch(variable) is not None and _DESCRIBES.fullmatch(variable) is None


def problem_of_text(name: str, place: str = "here") -> tuple[str, str]:
    """Return the error message and hint for a free-text input or output that a template uses where it could select code
    to run.

    `name` comes from `input_texts_in`.
    """
    if name == UPSTREAM_TEXT:
        message = f"text from '{name}' is chosen by the upstream run, and could select code {place}"
        return message, "put it in a variable of your own under 'env', and read that in a script"
    restrict_hint = "give it 'options', or a type such as version, date or integer; a 'pattern' is not enough"
    if name.startswith(f"{NEEDS}."):
        message = f"'.{shortened(name)}' may contain free text given to this run, and could select code {place}"
        return message, f"start the run without free text; or where the output is declared, {restrict_hint}"
    message = (
        f"the input '{shortened(name)}' is free text from the user who starts the run, and could select code {place}"
    )
    return message, f'read "${variable_of(shortened(name, 40))}" in a script; or {restrict_hint}'
