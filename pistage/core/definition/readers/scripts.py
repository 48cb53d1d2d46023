"""Reader for `script` and its related keys, and generation of a pipeline file that runs a single script.

Templates are not rendered in a script's code, arguments and input, which may contain any braces. A script gets
parameters as PISTAGE_PARAM_<NAME>.
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Any, Final

from pistage.core import limits
from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, level_of
from pistage.core.definition.document.fields import check_keys, list_field, scalar_field, text_field, wrong_kind
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.document.names import problem_of_name
from pistage.core.definition.templates.template import is_template
from pistage.core.plans import languages
from pistage.core.plans.languages import Installer, Language
from pistage.core.plans.plan import Program
from pistage.core.values.base64_text import decode_base64
from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, shortened
from pistage.core.values.scalars import Number, ScalarKind
from pistage.core.values.text import with_newlines
from pistage.errors import closest_match

_DEFAULT_PIPELINE_NAME = "script"
_SHELLS = frozenset({"sh", "bash"})  # these treat a trailing carriage return as part of the last word

#: Matches one package specification, but nothing that the installer would read as an option or a file.
_REQUIREMENTS: Mapping[Installer, re.Pattern[str]] = {
    # A name, optional extras and optional version bounds: `uvicorn[standard]>=0.30`.
    Installer.PIP: re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]*(?:\[[A-Za-z0-9._, -]*\])?(?:\s*[=<>!~][^@/\\]*)?"),
    # An optional scope, a name and an optional version range: `@types/node@^22`.
    Installer.NPM: re.compile(r"(?:@[a-z0-9~-][a-z0-9._~-]*/)?[a-z0-9~-][a-z0-9._~-]*(?:@[A-Za-z0-9.^~<>=*|+ -]+)?"),
}
_SAMPLES = {Installer.PIP: "requests==2.32.3", Installer.NPM: "zod@3.23.8"}

#: Keys that are valid only together with `script`.
SCRIPT_ONLY_KEYS: Final = frozenset({"args", "file", "language", "requirements", "stdin"})
STDIN: Final = level_of("stdin", KeySpec("base64", "Binary data, encoded as Base64.", schemas.text(), example="AAEC"))


def check_script(node: MapNode, report: DocumentReport) -> bool:
    """Check a step's `script` and related keys, and return whether they are valid.

    Report an error if `script` is a list, or if a key such as `language` is used without `script`.
    """
    script = node.get("script")
    if isinstance(script, ListNode):
        wrong_kind(report, script, "script", "code for an interpreter", "write 'run' for a list of shell commands")
        return False
    if script is not None:
        return True
    stray = [key for key in node.keys if key in SCRIPT_ONLY_KEYS and node.get(key) is not None]
    for key in stray:
        report.error(
            node.keys[key], "no-script", f"'{key}' has no effect without 'script'", "add 'script: …' with code"
        )
    return not stray


def program_of(node: MapNode, report: DocumentReport, known: Mapping[str, Language]) -> Program | None:
    """Read the program of a `script` step, or return None after an error. Warn if its language is not in `known`."""
    text = text_field(report, node.get("script"), "script")
    if text is None:
        return None
    if len(text.encode()) > limits.SCRIPT_BYTES_MAX:
        _too_large(report, node.entries["script"], "script", len(text.encode()), limits.SCRIPT_BYTES_MAX)
    file = _file(report, node)
    language_name = _language(report, node, text, file, known)
    args = _args(report, node.get("args"))
    stdin = _stdin(report, node.get("stdin"))
    if language_name is None:
        return None
    # An unknown language has no command. Only an agent with an interpreter of its own can run it.
    language = known.get(language_name, Language(command=()))
    default_ending = next(iter(language.endings), "")  # an "ending" is a file name extension
    return Program(
        language=language_name,
        text=with_newlines(text) if language_name in _SHELLS else text,
        ending=languages.ending_of(file or "") or default_ending,
        command=language.command,
        args=args,
        stdin=stdin,
        requirements=_requirements(report, node.get("requirements"), language_name, language.installer),
        installer=language.installer,
    )


def title_of(node: MapNode) -> str | None:
    """Return the default name of a script step, which is its file name."""
    file = node.get("file")
    return shortened(file.text) if isinstance(file, ScalarNode) else None


def _file(report: DocumentReport, node: MapNode) -> str | None:
    value_node = node.get("file")
    file = text_field(report, value_node, "file")
    if file is None or value_node is None:
        return file
    if problem := problem_of_name(file):
        report.error(value_node, "bad-name", f"file {problem}", "a file's name is one line of printable characters")
        return None
    return file


def _language(
    report: DocumentReport, node: MapNode, text: str, file: str | None, known: Mapping[str, Language]
) -> str | None:
    """Read `language`, or detect it from the script's text and file name. Return None after an error."""
    value_node = node.get("language")
    if value_node is None:
        name = languages.detected(text, file, known)
        if name is None:
            report.error(
                node.keys["script"],
                "no-language",
                "the language of the script is unknown",
                f"for shell commands write 'run'; for code 'language: {next(iter(known), 'python')}', or another of"
                f" {', '.join(known)}",
            )
        return name
    name = text_field(report, value_node, "language")
    if name is None or name in known:
        return name
    if not languages.is_name(name):
        report.error(
            value_node, "bad-language", f"'{shortened(name)}' is not a valid language name", "write it in lower case"
        )
        return None
    near = closest_match(name, known)
    report.warn(
        value_node,
        "unknown-language",
        f"no image is known for the language '{name}': only agents that have an interpreter of their own can run it",
        f"did you mean '{near}'?" if near else "add an image for it to the master's `languages` setting",
    )
    return name


def _args(report: DocumentReport, node: Node | None) -> tuple[str, ...]:
    words = [
        scalar_field(report, item, "an item of args")
        for item in list_field(report, node, "args", "a list of arguments")
    ]
    sizes = [len(word.encode()) for word in words if word is not None]
    if node is not None and sizes and max(sizes) > limits.SCRIPT_ARGUMENT_BYTES_MAX:
        _too_large(report, node, "an item of args", max(sizes), limits.SCRIPT_ARGUMENT_BYTES_MAX)
    elif node is not None and sum(sizes) > limits.SCRIPT_ARGUMENTS_BYTES_MAX:
        _too_large(report, node, "args", sum(sizes), limits.SCRIPT_ARGUMENTS_BYTES_MAX)
    return tuple(word for word in words if word is not None)


def _stdin(report: DocumentReport, node: Node | None) -> str:
    """Read `stdin`, written as a string or as {base64: …}, and return it encoded as base64."""
    if node is None:
        return ""
    if isinstance(node, MapNode):
        check_keys(report, node, STDIN)
        encoded = node.get("base64")
        text = text_field(report, encoded, "stdin.base64")
        try:
            data = decode_base64(text or "")
        except ValueError:
            report.error(
                encoded or node, "bad-base64", "stdin.base64 is not base64", "or write 'stdin: …' with a string"
            )
            return ""
    elif isinstance(node, ScalarNode) and node.kind is ScalarKind.TEXT:
        data = node.text.encode()
    else:
        wrong_kind(report, node, "stdin", "a string, or {base64: …}", "quote it")
        return ""
    if len(data) > limits.SCRIPT_BYTES_MAX:
        _too_large(report, node, "stdin", len(data), limits.SCRIPT_BYTES_MAX)
    return base64.b64encode(data).decode()


def _requirements(
    report: DocumentReport, node: Node | None, language_name: str, installer: Installer | None
) -> tuple[str, ...]:
    items = list_field(report, node, "requirements", "a list of packages")
    if node is None or not items:
        return ()
    if installer is None:
        report.error(
            node,
            "no-installer",
            f"requirements cannot be installed for '{language_name}'",
            "use an image that has them",
        )
        return ()
    if len(items) > limits.SCRIPT_REQUIREMENTS_MAX:
        report.error(
            node, "too-large", f"there are more than {limits.SCRIPT_REQUIREMENTS_MAX} requirements", "use an image"
        )
        return ()
    found = []
    for item in items:
        text = text_field(report, item, "a requirement")
        if text is None:
            continue
        if len(text) > limits.NAME_CHARS_MAX or not text.isprintable() or not _REQUIREMENTS[installer].fullmatch(text):
            report.error(
                item,
                "bad-requirement",
                f"'{shortened(text)}' is not a valid {installer} package",
                f"for example, write {_SAMPLES[installer]}; options, files and URLs are not allowed",
            )
            continue
        found.append(text)
    return tuple(found)


def _too_large(report: DocumentReport, node: Node, label: str, size: int, most: int) -> None:
    report.error(node, "too-large", f"{label} has {size:,} bytes; the limit is {most:,}", "pass large data in files")


# --- pipeline files for a single script ---


def script_document(script: str, keys: Mapping[str, Any]) -> str:
    """Generate a pipeline file that runs a single script, with the additional `keys`.

    Templates in `env` are escaped. The pipeline is named after the script's file. `retry` defaults to 0, so that a
    failed script is not repeated unless the user requests it.
    """
    entries = {key: value for key, value in keys.items() if value not in (None, [], {})}
    env = entries.pop("env", None)
    if isinstance(env, Mapping):
        entries["env"] = {
            name: escaped(value) if isinstance(value, str) else _text(value) for name, value in env.items()
        }
    if isinstance(entries.get("args"), list):
        entries["args"] = [_text(word) for word in entries["args"]]
    name = entries.pop("name", None) or _name_of(entries.get("file"))
    document = {"name": name, "script": script, "retry": 0, **entries}
    text = json.dumps(document, ensure_ascii=False, indent=2)
    # Write each remaining forbidden character as a JSON escape of four hexadecimal digits.
    return _NEEDS_ESCAPE.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def _text(value: Any) -> Any:
    """Replace a parsed number with the string that the user wrote, because Python's JSON encoder would turn 3.10 into
    3.1.

    Other values are unchanged.
    """
    return value.text if isinstance(value, Number) else value


def _name_of(file: object) -> str:
    name = PurePosixPath(file).name if isinstance(file, str) else ""
    return name if name and problem_of_name(name) is None else _DEFAULT_PIPELINE_NAME


#: Characters that a pipeline file may contain only as escapes.
_NEEDS_ESCAPE = re.compile("[\x7f-\x9f\ud800-\udfff\ufeff\ufffe\uffff]")


def escaped(text: str) -> str:
    """Escape the template braces in `text`, so that it renders as itself."""
    # Replace the first brace of each `{{` and `{%` with an expression that prints a brace.
    return re.sub(r"\{(?=[{%])", "{{ '{' }}", text) if is_template(text) else text
