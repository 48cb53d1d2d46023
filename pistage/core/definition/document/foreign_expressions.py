"""Translation of GitHub Actions expressions to Pistage templates, and hints for other tools' template variables."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import Final

from pistage.core import limits
from pistage.core.bounded_cache import memoized
from pistage.value import Frozen

#: Matches `${{ … }}`, or up to the end of the string if the closing braces are missing.
EXPRESSION: Final = re.compile(r"\$\{\{((?:(?!\}\}).)*)(?:\}\})?", re.DOTALL)
#: Pistage expressions for commit metadata that other tools provide as a single variable, but that must be derived from
#: `.git`.
SHORT_REF: Final = ".git.branch or .git.tag"
EVENT_OR_PUSH: Final = ".git.event | replace('tag', 'push')"
OWNER: Final = ".git.repository | split('/') | first"
_CHARS_MAX: Final = 1_000
_FORGE: Final = r"(?:github|gitea|forgejo)"
_IN_A_SCRIPT: Final = "in a script, use"


class Translation(Frozen, kw_only=False):
    """The result of translating another CI tool's expression to Pistage syntax.

    `text` is None if Pistage has no equivalent. `notes` lists the changes that the user must still make by hand.
    """

    text: str | None
    notes: tuple[str, ...]


def of_pull_request(name: str) -> str:
    """Return the template expression that reads the field `name` of the run's pull request.

    The expression evaluates to an empty string in a run without a pull request.
    """
    return f".git.pull_request.{name} if .git.pull_request else ''"


def _fact(expression: str, note: str = ".git is available to files in .pistage/") -> tuple[str, str]:
    """Return the equivalent and the note for a row of `_NAMES`. A compound expression gets parentheses."""
    return f"({expression})" if " " in expression else expression, note


#: Each row has a pattern for a name, its Pistage equivalent (or None), and a note for the user. The first matching row
#: applies. `*_fact(…)` supplies the last two columns for a field of `.git`.
#:
#: In the last two columns, `\1` and `\2` are the captured groups, with `-` and `.` replaced by `_`. Unlike in `re`,
#: `\0` is the first group, unchanged. For `needs.my-job.outputs.my-tag`, `\0` is `my-job` and `\2` is `my_tag`.
_NAMES: Final[tuple[tuple[str, str | None, str], ...]] = (
    (
        r"(?:secrets\.GITHUB_TOKEN|github\.token)",
        None,
        "there is no token for the Git provider: store one with pistage secret set,"
        " write secrets: {GITHUB_TOKEN: github-token}, and read $GITHUB_TOKEN",
    ),
    (
        r"secrets\.([\w-]+)",
        None,
        r"store it with pistage secret set NAME, write secrets: {\1: NAME}, and read $\1 in the script",
    ),
    (
        r"(?:steps|tasks)\.[\w-]+\.outputs?\b[\w.-]*|ti\.xcom_pull",
        None,
        'for a later step write echo 1.2 >"$PISTAGE_ENV/VERSION", and read $VERSION; for another task write outputs:'
        " [version], and .needs.TASK.outputs.version",
    ),
    (
        r"(?:steps|needs)\.[\w*-]+\.(?:outcome|conclusion|result)|job\.status",
        None,
        "write when: failure, or when: always; the default is to run after success",
    ),
    (r"matrix\.([\w-]+)", r".matrix.\1", ""),
    (r"needs\.(\w+)\.outputs\.([\w-]+)", r".needs.\1.outputs.\2", ""),
    (r"needs\.([\w-]+)\.outputs\.([\w-]+)", r".needs['\0'].outputs.\2", ""),
    (
        rf"(?:{_FORGE}\.event\.inputs|inputs\.parameters|inputs|params|workflow|vars)\.([\w-]+)",
        r".\1",
        r"refer to the parameter as '{{ .\1 }}', and set its default in 'with'",
    ),
    (r"env\.([\w-]+)", None, r"in a script, use $\1; elsewhere, make it a parameter in 'with'"),
    (rf"{_FORGE}\.ref", *_fact(".git.ref")),
    (rf"{_FORGE}\.ref_name", *_fact(SHORT_REF)),
    (rf"{_FORGE}\.ref_type", *_fact("'tag' if .git.tag else 'branch'")),
    (rf"{_FORGE}\.(?:sha|event\.after|event\.pull_request\.head\.sha)", *_fact(".git.commit")),
    (
        rf"{_FORGE}\.event_name",
        *_fact(
            EVENT_OR_PUSH,
            "a branch with a pull request gets one run, a push if 'on' includes it; check .git.pull_request",
        ),
    ),
    (rf"{_FORGE}\.repository", *_fact(".git.repository")),
    (rf"{_FORGE}\.repository_owner", *_fact(OWNER)),
    (rf"{_FORGE}\.actor", *_fact(".git.sender")),
    (rf"{_FORGE}\.(?:head_ref|event\.pull_request\.head\.ref)", *_fact(of_pull_request("branch"))),
    (rf"{_FORGE}\.(?:base_ref|event\.pull_request\.base\.ref)", *_fact(of_pull_request("base"))),
    (rf"{_FORGE}\.event\.(?:pull_request\.)?number", *_fact(of_pull_request("number"))),
    (rf"{_FORGE}\.event\.pull_request\.title", *_fact(of_pull_request("title"))),
    (rf"{_FORGE}\.event\.pull_request\.user\.login", *_fact(of_pull_request("author"))),
    (rf"{_FORGE}\.event\.head_commit\.message", *_fact(".git.message")),
    (rf"{_FORGE}\.event\.repository\.default_branch", *_fact(".git.default_branch")),
    (
        rf"{_FORGE}\.event\.([\w.]+)",
        None,
        r"files in .pistage/ only get the fields of .git; for others, use pistage webhook add NAME FILE --input \1=\0",
    ),
    (rf"{_FORGE}\.workspace", "'/workspace'", ""),
    (rf"{_FORGE}\.run_id", None, f"{_IN_A_SCRIPT} $PISTAGE_RUN_ID"),
    (rf"{_FORGE}\.run_number", None, f"{_IN_A_SCRIPT} $PISTAGE_RUN_NUMBER"),
    (rf"{_FORGE}\.workflow", None, f"write the name literally; {_IN_A_SCRIPT} $PISTAGE_RUN_NAME"),
    (rf"{_FORGE}\.job", None, f"write the name literally; {_IN_A_SCRIPT} $PISTAGE_TASK"),
    (rf"{_FORGE}\.([\w.-]+)", r".\1", r"make \1 a parameter, with its value in 'with'"),
    (r"runner\.os", "'Linux'", ""),
    (r"runner\.temp", "'/tmp'", ""),
    (r"(?:runner|job|strategy)\.[\w.-]+", None, "write the value literally"),
    (r"hashFiles", None, "list the files next to the cache's key: files: [package-lock.json]"),
    (r"item", None, "write matrix: {item: [a, b]} in the task, and read $PISTAGE_MATRIX_ITEM"),
    (
        r"ds|ds_nodash|ts|logical_date|execution_date|data_interval_start",
        None,
        "write .schedule.date or .schedule.at; the interval starts at .schedule.previous",
    ),
)
_ANY_NAME: Final = re.compile("|".join(pattern for pattern, _, _ in _NAMES))
_TEXT: Final = r"'[^']*'"
#: A string literal, a dotted name or number, an operator of two characters, or any other single character.
_TOKEN: Final = re.compile(rf"{_TEXT}|[\w.*-]+|&&|\|\||[=!<>]=|\S")
_SIGNS: Final = {"&&": "and", "||": "or", "!": "not", "null": "none"}
#: The tokens that Pistage spells the same: strings, numbers, booleans, comparisons, parentheses and `in`.
_SAME: Final = re.compile(rf"{_TEXT}|-?\d[\d.]*|true|false|[=!<>]=|[<>()]|in")
_NAME_OR_TEXT: Final = r"[\w.-]+|'[^']*'"
#: Function calls that can be rewritten without a call: `contains(a, b)` and `startsWith(github.ref, 'refs/…')` become
#: `in` tests, `fromJSON(a)` becomes `a`, and `success() &&` is dropped because it is the default.
_CALLS: Final = (
    (rf"contains\(\s*({_NAME_OR_TEXT})\s*,\s*({_NAME_OR_TEXT})\s*\)", r"(\2 in \1)"),
    (r"startsWith\(\s*(\w+\.ref)\s*,\s*('refs/[^']*')\s*\)", r"(\2 in \1)"),
    (r"from[Jj][Ss][Oo][Nn]\(\s*([\w.-]+)\s*\)", r"\1"),
    (r"^\s*success\(\)\s*&&|&&\s*success\(\)\s*$", ""),
)


@memoized(512 * limits.KIB)
def translated(expression: str) -> Translation:
    """Translate a GitHub Actions expression, given without its braces.

    An expression longer than `_CHARS_MAX` gets no translation, but its start is still searched for notes.
    """
    source = _without_calls(expression[:_CHARS_MAX])
    words: list[str | None] = []
    notes: dict[str, None] = {}  # used as an ordered set
    for token in _TOKEN.findall(source):
        word, note = _word(token)
        words.append(word)
        if note:
            notes[note] = None
    # GitHub escapes a quote by doubling it, as in `'it''s'`, which is not translated. Two quotes after a space, `(` or
    # `=` are only an empty string, as in `a == ''`.
    has_escaped_quote = re.search(r"[^\s(=]''", source) is not None
    is_translatable = bool(words) and None not in words and not has_escaped_quote
    if not is_translatable or len(expression) > _CHARS_MAX:
        return Translation(None, tuple(notes))
    return Translation(_joined([str(word) for word in words]), tuple(notes))


def hint_for_template(text: str) -> str | None:
    """Return a hint if a template or condition uses a variable of another tool, otherwise None."""
    expressions = re.findall(r"\{\{([^}]*)", text) or [text]
    return next((note for expression in expressions for note in translated(expression).notes), None)


def _without_calls(source: str) -> str:
    """Rewrite the function calls that `_CALLS` lists."""
    if "(" in source:
        for call, replacement in _CALLS:
            source = re.sub(call, replacement, source)
    return source


def _word(token: str) -> tuple[str | None, str]:
    """Return Pistage's spelling of a token, or None if it has none, and a note for the user."""
    if token in _SIGNS or _SAME.fullmatch(token):
        return _SIGNS.get(token, token), ""
    if not _ANY_NAME.fullmatch(token):  # a shortcut: one match instead of one for each row
        return None, ""
    for pattern, replacement, note in _NAMES:
        if found := re.fullmatch(pattern, token):
            spelling = None if replacement is None else _filled(replacement, found)
            return spelling, _filled(note, found)
    return None, ""


def _filled(text: str, found: re.Match[str]) -> str:
    """Replace the group references in a text of `_NAMES` with the groups of `found`."""
    for number, part in enumerate(found.groups(), 1):
        text = text.replace(f"\\{number}", re.sub(r"\W", "_", part))
    return text.replace("\\0", found[1]) if found.groups() else text


def _joined(words: list[str]) -> str:
    """Join the words of an expression with spaces, except on the inner side of a parenthesis."""
    text = ""
    for before, word in pairwise(["(", *words]):  # the extra "(" keeps a space from preceding the first word
        text += word if before == "(" or word == ")" else f" {word}"
    return text
