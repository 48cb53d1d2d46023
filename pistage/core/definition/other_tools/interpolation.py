"""Lint checks for interpolation syntax that differs between tools.

They find syntax that another CI tool would expand but Pistage does not, and the reverse.

`_texts_in` walks a file and pairs each string with its `_Place`. Each check then takes a string and its place, and
yields a message and a hint for each mistake. The place matters: `$HOME` is correct in `run`, which a shell reads, but
stays in the string in `workdir`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from enum import Enum, auto
from itertools import islice
from typing import Final

from pistage.core.definition.document.declaration import NOTE
from pistage.core.definition.document.findings import GITHUB_EXPRESSION, PORTING_FINDINGS_MAX, DocumentReport
from pistage.core.definition.document.foreign_expressions import EXPRESSION, translated
from pistage.core.definition.document.shell_contexts import ShellReader
from pistage.core.definition.other_tools.documents import OtherTool
from pistage.core.definition.other_tools.variables import hint_for_variable, variable_for
from pistage.core.definition.templates.template import is_template
from pistage.core.plans.compat import is_set_by
from pistage.core.plans.env_vars import matrix_variable_of, variable_of
from pistage.core.plans.plan import Compat
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, shortened, walk_nodes
from pistage.value import Frozen, replace


class _Use(Enum):
    """What a string in a pipeline file is for: a script, a name, literal text, and so on.

    This determines whether a variable in the string is expanded. For example, a shell expands `$HOME` in a script, but
    nothing expands `$HOME` in literal text.
    """

    OTHER = auto()  # no special rule applies
    SCRIPT = auto()  # a shell or an interpreter reads it
    LITERAL = auto()  # passed on without expansion
    NAME = auto()
    INPUT = auto()  # a template whose result is data for a program, so only `${{ … }}` is suspicious in it
    UNREAD = auto()  # a note, or a condition, which has its own checks


#: Maps a key of Pistage or another tool to the use of all strings below it, for example "workdir" to `_Use.LITERAL`.
_USES: Final = {
    key: use
    for use, keys in (
        (
            _Use.SCRIPT,
            "run script commands before_script after_script command entrypoint entryPoint args reentry failed health",
        ),
        (
            _Use.LITERAL,
            "env environment variables settings cache artifacts reports workdir working-directory dir"
            " directory image user volumes params stdout stderr",
        ),
        (_Use.NAME, "name run-name"),
        (_Use.UNREAD, "description when if rules only except workflow inputs"),
        (_Use.INPUT, "stdin"),
        (_Use.OTHER, "with matrix outputs secrets notify schedule"),
    )
    for key in keys.split()
}
#: Keys whose value is a mapping with user-chosen names as keys.
_OF_NAMES: Final = frozenset({"tasks", "uses", "jobs", "steps", "pipeline", "services"})
#: Keys whose value is a mapping with variable names as keys.
_VARIABLE_KEYS: Final = ("env", "environment", "variables", "secrets", "id_tokens")
#: Captures an uppercase variable that is read: `$X`, `${X`, `environ["X`, `environ.get("X`, `getenv("X` or
#: `process.env.X`.
_VARIABLE: Final = re.compile(
    r"(?:\$\{?|\benviron(?:\.get)?[\[(][\"']|\bgetenv\([\"']|\bprocess\.env\.)([A-Z][A-Z0-9_]*)\b"
)
#: Captures an uppercase variable that a script sets: `for X` or `read X` in group 1, and `X=` in group 2.
_ASSIGNED: Final = re.compile(r"\b(?:for|read) +([A-Z][A-Z0-9_]*)\b|\b([A-Z][A-Z0-9_]*)=")
#: Captures the name of `${name}` or `${name:-default}` in group 1, and of `$NAME` in group 2. Skips the escape `$$`.
_REFERENCE: Final = re.compile(r"(?<!\$)\$(?:\{([A-Za-z_]\w*)[^{}]{0,100}\}|([A-Z][A-Z0-9_]*)\b)")
#: Matches `{% raw %}…{% endraw %}`, or up to the end of the string if the block is not closed.
_RAW: Final = re.compile(r"\{%-?\s*raw\s*-?%\}.*?(?:\{%-?\s*endraw\s*-?%\}|\Z)", re.DOTALL)
#: Syntax that one specific tool expands in any string: a pattern, its description, and a hint.
_SIGNS: Final = (
    (r"\$\[\[ *inputs\.[^\]]{1,100}\]\]", "a GitLab input", "write {{ .name }}, and declare it in 'inputs'"),
    (r"<< ?(?:pipeline|parameters)\.[\w.-]{1,100} ?>>", "a CircleCI parameter", "make it a parameter: {{ .name }}"),
    (
        r"\$\((?:Build|System|Agent|params|context)\.[\w.-]{1,100}\)",
        "an Azure or Tekton variable",
        "make it a parameter: {{ .name }}",
    ),
    (
        r"::(?:set-output|set-env|add-path)\b",
        "a GitHub Actions workflow command",
        "a value for another task is one of its 'outputs', and one for a later step a file in $PISTAGE_ENV",
    ),
)
#: Matches a context or function of GitHub Actions (`github.sha`, `hashFiles(`), or a Git or matrix value (`.git.tag`).
#: The `$` before such an expression cannot be meant as a currency sign, as it can in `${{ .price }}`.
_OF_GITHUB: Final = re.compile(
    r"(?<![\w.\]])(?:(?:github|gitea|forgejo|env|vars|secrets|inputs|matrix|needs|steps|jobs?|runner|strategy)[.\[]"
    r"|\.(?:git|matrix)[.\[]"
    r"|(?i:hashFiles|toJSON|fromJSON)\()"
)
_FOREIGN_NAME: Final = "foreign-name"
#: Matches Woodpecker's escaped forms `$${name}`, `$$NAME` and `$$(`.
_ESCAPED: Final = re.compile(r"\$\$(?:\{\w+\}|[A-Z][A-Z0-9_]+\b|\()")
#: Matches syntax that /bin/sh lacks: `[[`, `source`, `pipefail`, `<<<`, `&>`, arrays, and expansions such as `${x:1}`,
#: `${x/a/b}` and `${x,,}`.
_OF_BASH: Final = re.compile(
    r"\[\[ |(?:^|[;&] *)source |\bpipefail\b|<<<|&>|\w=\(|\$\{\w+(?::\d|/|,,|\^\^|\[)", re.MULTILINE
)
#: Matches a command that interprets an argument as code: by an option, as in `sh -ec` or `node -e`, or always.
_HAS_CODE: Final = re.compile(r"(?:^|\s)-[a-z]{0,5}[ce][a-z]{0,5}\s|\b(?:awk|jq|envsubst)\b")
#: A quick filter. Only strings that match are checked, so it must cover the syntax that each check looks for.
_MAY_HAVE_ANY: Final = re.compile(r"[$`]|<<|::|\{[{%]|env|source |pipefail|\[\[|&>|=\(")


class _Place(Frozen):
    """Where a string occurs in a pipeline file, which determines whether syntax such as `$NAME` in it is a mistake.

    It holds the string's role (such as script or name), its enclosing keys, and the variables that are set there.
    """

    tool: OtherTool | None  # None in a Pistage pipeline file
    has_templates: bool  # false in pipeline JSON
    matrix: frozenset[str]  # the names of matrix dimensions, which other tools expose as variables
    use: _Use | None = None  # None at the structural levels: pipelines, groups and steps
    section: str = ""  # the enclosing key of the pipeline, task or step: "env" in `env: {TOKEN: …}`
    key: str = ""  # the innermost key: "TOKEN" in that example
    variables: frozenset[str] = frozenset()  # the names of the variables that the file itself sets for this place
    is_plugin: bool = False  # the enclosing step has `settings`, so it is a plugin
    compat: str = ""  # the text of the nearest `compat` key, which asks for another tool's variables; "" if none


def check_texts(root: MapNode, report: DocumentReport, tool: OtherTool | None = None) -> None:
    """Report strings in a file that rely on another CI tool's variable expansion, such as `${NAME}`.

    If the file was written for the CI tool `tool`, definite problems are errors and guesses are warnings. If `tool` is
    None, the file is a Pistage pipeline file, and all problems are warnings, except as `check_expressions` describes.
    """
    place = _top_of(root, tool)
    if tool is not None:
        place = replace(place, variables=_all_variables_in(root), matrix=_matrix_names_in(root))
    else:
        check_expressions(root, report)
    for node, is_sure, (message, hint) in islice(_findings(root, place), PORTING_FINDINGS_MAX):
        if tool is not None and is_sure:
            report.error(node, _FOREIGN_NAME, message, hint)
        else:
            report.warn(node, _FOREIGN_NAME, message, hint)


def check_expressions(root: MapNode, report: DocumentReport) -> None:
    """Warn of each `${{ … }}` in a Pistage file that is certainly a mistake. A strict project rejects such a file.

    Pistage renders the `{{ … }}` and leaves the `$` in the string. That is certainly a mistake in two cases:

    - The expression is written for GitHub Actions, as in `${{ github.sha }}`.
    - A shell will read the `$` and the rendered value as the name of a variable, as in `run: echo ${{ .region }}`.

    Otherwise the `$` may be intended, as in `'${{ .price }}'`.
    """
    for node, place in _texts_in(root, _top_of(root, None)):
        text = _RAW.sub("", node.text)
        for written, source in _wrong_expressions(text, place).items():
            for message, hint in _explained(written, source, text, place):
                report.warn(node, GITHUB_EXPRESSION, message, hint)


def _top_of(root: MapNode, tool: OtherTool | None) -> _Place:
    is_pipeline_json = "pipelineTasks" in root.entries or "pipeline" in root.entries
    return _Place(tool=tool, has_templates=not is_pipeline_json, matrix=frozenset())


def _findings(root: MapNode, top: _Place) -> Iterator[tuple[ScalarNode, bool, tuple[str, str]]]:
    """Yield for each mistake: its string's node, whether it is certainly a mistake, and the message with its hint."""
    for node, place in _texts_in(root, top):
        if place.use is _Use.INPUT:
            continue
        text = node.text if top.tool is not None else _RAW.sub("", node.text)
        for check in (_expressions, _variables, _references, _signs, _guesses):
            is_sure = check is not _guesses
            for message_and_hint in check(text, place):
                yield node, is_sure, message_and_hint


def _texts_in(node: Node, place: _Place, *, has_names: bool = False) -> Iterator[tuple[ScalarNode, _Place]]:
    """Yield each string in `node` that may contain a mistake, with its place.

    `has_names` means that the keys of `node` are names that the user chose, so that a task named `env` is still a task.
    """
    if isinstance(node, ScalarNode):
        if _MAY_HAVE_ANY.search(node.text):
            yield node, place
    elif isinstance(node, ListNode):
        for item in node.items:
            yield from _texts_in(item, place)
    elif place.use is not None:  # a mapping below a key such as `env`, whose strings all have that key's use
        for key, item in node.entries.items():
            yield from _texts_in(item, replace(place, key=key))
    else:
        yield from _texts_of_work(node, place, has_names=has_names)


def _texts_of_work(node: MapNode, place: _Place, *, has_names: bool) -> Iterator[tuple[ScalarNode, _Place]]:
    """Walk a pipeline, task or step for `_texts_in`. Each key decides the use of the strings below it."""
    own: set[str] = set()
    for key in _VARIABLE_KEYS:
        setting = node.get(key)
        if isinstance(setting, MapNode):
            own.update(setting.entries)
    # For another tool's file, `check_texts` has already collected all variables.
    variables = place.variables if place.tool is not None else place.variables | own
    compat = getattr(node.get("compat"), "text", place.compat)  # inherited, unless the node has a scalar `compat`
    place = replace(place, variables=variables, is_plugin="settings" in node.entries, compat=compat)
    for key, item in node.entries.items():
        if has_names:  # `key` is a name, such as that of a task, so it implies no use
            yield from _texts_in(item, replace(place, use=None, section=key, key=key))
            continue
        use = _use_of(key, node, place.tool)
        is_ignored_key = re.match(NOTE, key) is not None
        if use is not _Use.UNREAD and not is_ignored_key:
            inner = replace(place, use=use, section=key, key=key)
            yield from _texts_in(item, inner, has_names=key in _OF_NAMES)


def _use_of(key: str, owner: MapNode, tool: OtherTool | None) -> _Use | None:
    """Return the use of the strings below `key` of the mapping `owner`, or None if the key implies no use."""
    if key == "variables" and tool is OtherTool.WOODPECKER:
        return _Use.UNREAD  # YAML anchors, which are checked where they are used
    has_entrypoint = "entrypoint" in owner.entries or "entryPoint" in owner.entries
    if key == "command" and tool is None and not has_entrypoint:
        # No shell reads Pistage's `command`, unless the command itself starts one, as in `sh -c …`.
        words = " ".join(one.text for one in walk_nodes(owner.entries[key]) if isinstance(one, ScalarNode))
        return _Use.SCRIPT if _HAS_CODE.search(words) else _Use.LITERAL
    return _USES.get(key)


def _all_variables_in(root: MapNode) -> frozenset[str]:
    """Return every name that may be set as a variable anywhere in another tool's file.

    Scopes are ignored, because each tool has its own scoping rules.
    """
    names = _keys_below(root)
    for node in walk_nodes(root):
        if isinstance(node, ScalarNode):
            names.update(_assigned_in(node.text))
    return frozenset(names)


def _matrix_names_in(root: MapNode) -> frozenset[str]:
    names: set[str] = set()
    for node in walk_nodes(root):
        if isinstance(node, MapNode) and node.get("matrix"):
            names |= _keys_below(node.entries["matrix"])
    return frozenset(names)


def _keys_below(root: Node) -> set[str]:
    mappings = (node for node in walk_nodes(root) if isinstance(node, MapNode))
    return {key for mapping in mappings for key in mapping.entries}


def _assigned_in(text: str) -> set[str]:
    return {after_keyword or before_equals for after_keyword, before_equals in _ASSIGNED.findall(text)}


def _wrong_expressions(text: str, place: _Place) -> dict[str, str]:
    """Find each `${{ … }}` that `check_expressions` must report. Return, e.g., {"${{ github.sha }}": "github.sha"}."""
    shell = ShellReader(text)
    wrong = {}
    for found in islice(EXPRESSION.finditer(text), PORTING_FINDINGS_MAX):
        is_expanded = place.section == "run" and shell.expands_at(found.start())
        written = found[0]
        source = found[1]
        without_strings = re.sub(r"'[^']*'", "", source)
        if is_expanded or _OF_GITHUB.search(without_strings):
            wrong[written] = source.strip()
    return wrong


def _expressions(text: str, place: _Place) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each `${{ … }}` that `check_expressions` has not reported already."""
    reported = _wrong_expressions(text, place) if place.tool is None else {}
    sources = {found[0]: found[1].strip() for found in EXPRESSION.finditer(text)}
    for written, source in sources.items():
        if written not in reported:
            yield from _explained(written, source, text, place)


def _explained(written: str, source: str, text: str, place: _Place) -> Iterator[tuple[str, str]]:
    """Yield the message and the hint for one `${{ … }}` in `text`, unless it belongs to the language of a script.

    `written` is the whole `${{ … }}`, and `source` is the expression between its braces.
    """
    translation = translated(source)
    message = f"'{shortened(written)}' is how GitHub Actions writes a value: here the '$' stays in the string"
    # A secret has its own hint only if it is the whole string, as in `TOKEN: ${{ secrets.NPM_TOKEN }}`.
    secret = re.fullmatch(r"secrets\.([\w-]+)", source) if written == text else None
    if place.use is _Use.NAME:
        yield message, "write a plain name: names cannot be templates, and a matrix job's name includes its values"
    elif secret and place.section in {"env", "settings"}:
        yield message, _for_secret(place, secret[1])
    elif place.section == "script" and place.tool is None and _OF_GITHUB.search(source):
        # A GitHub expression in the `script` of a Pistage file. The script may be meant to contain this very text.
        if translation.text is not None:
            way = _how_to_write(translation.text, place)
        else:
            way = "; ".join(translation.notes) or "read a variable"
        yield message, f"{way}; if the text is intended, join it from two strings"
    elif translation.text is not None:  # Pistage has an equivalent expression
        yield message, "; ".join((_how_to_write(translation.text, place), *translation.notes))
    elif translation.notes or place.tool is not None:  # no equivalent, but the expression is from another tool
        yield message, "; ".join(translation.notes) or "rewrite it as a template, {{ … }}, or compute it in the script"
    elif place.section != "script":
        yield message, "remove the '$'; if it is intended, write {{ '$' }} for it"
    elif re.fullmatch(r"\.?\w+", source):
        # In `script`, braces may be syntax of the script's own language. Only an expression that looks like a
        # parameter is reported, such as `${{ .region }}`.
        yield message, f"'script' has no templates: read the variable {variable_of(source.lstrip('.'))}"


def _for_secret(place: _Place, name: str) -> str:
    secret_name = name.lower().replace("_", "-")
    if place.section == "settings":
        how = f"{{from_secret: {secret_name}}}"
    else:
        how = f"secrets: {{{place.key}: {secret_name}}}"
    return f"write {how} instead, and store it with pistage secret set {secret_name}"


def _how_to_write(expression: str, place: _Place) -> str:
    """Return a hint on how to use the value of a Pistage expression at `place`. A script reads it from a variable."""
    if re.fullmatch(r"'[^']*'", expression):  # a string literal
        return f"write {expression[1:-1]}"
    if place.use is not _Use.SCRIPT:
        return f"write {{{{ {expression} }}}}"
    variable = variable_for(expression)
    if variable:
        return f'read "${variable}", outside of single quotes'
    reference = re.fullmatch(r"\.(matrix\.)?(\w+)", expression)  # `.region` or `.matrix.python`
    if reference:
        matrix_prefix, name = reference.groups()
        variable = matrix_variable_of(name) if matrix_prefix else variable_of(name)
        return f'read "${variable}", outside of single quotes'
    return f'write env: {{VALUE: "{{{{ {expression} }}}}"}}, and read "$VALUE"'


def _variables(text: str, place: _Place) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each use of a variable that only other tools set."""
    is_literal = place.use is _Use.LITERAL
    assigned = _assigned_in(text)
    for name in dict.fromkeys(_VARIABLE.findall(text)):
        is_defined = name in place.variables or name in assigned or _is_emulated(name, place)
        if is_defined and not is_literal:  # in literal text, even a defined variable is not expanded
            continue
        if hint := hint_for_variable(name, is_literal=is_literal):
            effect = "stays in the string" if is_literal else "is not set"
            yield f"${name} is a variable of other tools, and {effect} here", hint


def _is_emulated(name: str, place: _Place) -> bool:
    """Return whether Pistage sets another tool's variable at `place`: for a plugin, or because of the key `compat`."""
    if place.tool is None and place.is_plugin and name.startswith(("CI", "DRONE")):
        return True
    return place.compat in set(Compat) and is_set_by(Compat(place.compat), name)


def _is_reference_allowed(place: _Place) -> bool:
    """Return whether `_references` must accept `$NAME` in a literal string at `place`."""
    if place.tool is not None:
        return False
    if not place.has_templates:
        return True
    if place.section == "image":  # images have their own check
        return True
    # A plugin passes a setting such as `script` or `commands` to a shell.
    return place.section == "settings" and _USES.get(place.key) is _Use.SCRIPT


def _references(text: str, place: _Place) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each `$NAME` in `text` that no shell will ever expand.

    Such a reference stays in the string literally. The predefined variables of other CI tools are skipped, because
    `_variables` reports them. In a Woodpecker CI file only `${NAME}` is reported, since Woodpecker does not expand
    `$NAME` either.
    """
    if place.use is not _Use.LITERAL or _is_reference_allowed(place):
        return
    distinct_references = {found[0]: found for found in _REFERENCE.finditer(text)}
    for written, found in distinct_references.items():
        in_braces, bare = found.groups()
        name = in_braces or bare
        is_predefined = hint_for_variable(name) is not None
        is_literal_in_woodpecker = place.tool is OtherTool.WOODPECKER and not in_braces
        if is_predefined or is_literal_in_woodpecker:
            continue
        if name in place.matrix:
            hint = f"write {{{{ .matrix.{name} }}}}"
        else:
            hint = f"write the value literally, or make it a parameter: {{{{ .{name} }}}}; or build it in the script"
        if place.tool is None:
            hint += ". If that is intended, write {{ '$' }} for its '$'"
        yield f"'{shortened(written, 40)}' stays in the string: no shell reads '{place.section}'", hint


def _signs(text: str, place: _Place) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint for each syntax in `text` that means something else in one particular tool."""
    for pattern, what, hint in _SIGNS:
        if found := re.search(pattern, text):
            yield f"'{shortened(found[0])}' is {what}, and is not supported here", hint
    if place.tool is OtherTool.WOODPECKER and (found := _ESCAPED.search(text)):
        yield f"'{found[0]}' keeps both '$' here", "write '$' instead of '$$'"
    if place.tool is OtherTool.DAGU and place.use is _Use.LITERAL and "`" in text:
        yield f"no command is run for a value of '{place.section}'", "run it in the script: NAME=$(…)"
    if place.tool is not None and place.use is not _Use.NAME and is_template(EXPRESSION.sub("", text)):
        yield "'{{' and '{%' start a template here", "write {% raw %}…{% endraw %} around the braces"


def _guesses(text: str, place: _Place) -> Iterator[tuple[str, str]]:
    """Yield a message and a hint if a script from another CI tool appears to use bash syntax, since Pistage runs
    scripts with /bin/sh.
    """
    if place.tool is None or place.use is not _Use.SCRIPT:
        return
    if found := _OF_BASH.search(EXPRESSION.sub("", text)):
        syntax = found[0].strip(";& ") or found[0]  # "source" for the match "; source "
        yield f"'{syntax}' needs bash, and 'run' is a script for /bin/sh", "write shell: bash"
