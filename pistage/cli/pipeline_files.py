"""Reads the pipeline that a command is given: a pipeline file, script or action name, with parameters and mounts."""

from __future__ import annotations

import functools
import os
import posixpath
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any
lazy import hashlib

from pistage.cli.screen import stdio
from pistage.config.converters import expand_home
from pistage.errors import Code, PistageError
from pistage.file_status import exists, is_dir, is_file
from pistage.files import display_name, read_mapping, read_text
lazy from pistage.core.definition import ActionText, Catalogue, lint_pipeline, script_document
lazy from pistage.core.plans.languages import DEFAULTS, detected
lazy from pistage.core.plans.secrets import SECRET_NAME
lazy from pistage.core.values.json_writer import to_request
lazy from pistage.core.values.parameters import value_of, value_of_flag
lazy from pistage.predefined import predefined_actions

_SUFFIXES = frozenset({".yaml", ".yml", ".json"})
_DOTS = frozenset({".", ".."})


def submission(
    target: str,
    *,
    parameters: dict[str, Any],
    start_node: str | None,
    mounts: Sequence[Mapping[str, object]] = (),
    script_name: str | None = None,
) -> dict[str, Any]:
    """Build the body of the API request that starts a run of `target`.

    `target` is the path of a pipeline file or a script. If no such file exists, `target` is the name of a registered
    action.

    `script_name` sets the run's name for a script. Passing `script_name` for anything else raises PistageError `usage`,
    because a pipeline defines its own name.
    """
    body: dict[str, Any] = {}
    is_script = False
    if target == "-" or is_file(Path(target)) or Path(target).is_fifo():  # `<(…)` and /dev/stdin are pipes
        is_script, body["definition"] = _definition_in(target, script_name)
    elif Path(target).suffix in _SUFFIXES or _is_path(target):
        what = "is a directory, not a file" if is_dir(Path(target)) else "does not exist"
        raise PistageError(Code.NOT_FOUND, f"{target} {what}", hint="name a pipeline file, or - for stdin")
    else:
        body["action"] = target
    if script_name is not None and not is_script:
        raise PistageError(Code.USAGE, f"{target} is not a script: set the name of its runs with the `name` key")
    return body | inputs_of(parameters, start_node, mounts)


def inputs_of(
    parameters: dict[str, Any], start_node: str | None, mounts: Sequence[Mapping[str, object]] = ()
) -> dict[str, Any]:
    """Convert the user's command-line options into fields of the API request that starts a run.

    The options are the pipeline's parameters, the task to start at (`start_node`) and the directories to mount.
    """
    body: dict[str, Any] = {}
    if parameters:
        body["with"] = to_request(parameters)
    if start_node is not None:
        body["start_node"] = start_node
    if mounts:
        body["mounts"] = list(mounts)
    return body


def _is_path(target: str) -> bool:
    """Return whether `target` can only be a path: it starts with a root, a drive, `~`, `.` or `..`."""
    first_part = target.replace(os.sep, "/").split("/")[0]
    return bool(Path(target).anchor) or target.startswith("~") or first_part in _DOTS


def _definition_in(file: str, script_name: str | None) -> tuple[bool, str]:
    """Read a pipeline file or a script, and return the pair (is it a script, pipeline text).

    For a script, the text is a generated pipeline that runs the script.
    """
    text = read_text(file)
    suffix = Path(file).suffix
    may_be_script = bool(suffix) or text.startswith("#!")
    if suffix in _SUFFIXES or not may_be_script:
        return False, text
    language = detected(text, file, DEFAULTS)
    if language is None:
        return False, text
    keys = {"file": Path(file).name if file != "-" else None, "name": script_name}
    return True, script_document(text, keys)


def mount(text: str) -> dict[str, object]:
    """Parse `--mount PATH:/WHERE[:ro]`. Raise ValueError if it is malformed or the path does not exist."""
    is_read_only = text.endswith(":ro")
    source, colon, target = text.removesuffix(":ro").removesuffix(":rw").rpartition(":")
    is_below_root = target.startswith("/") and target != "/"
    if not (source and colon and is_below_root):
        raise ValueError(f"expected PATH:/WHERE or PATH:/WHERE:ro, such as .:/src, got {text!r}")
    path = expand_home(Path(source)).resolve()
    if not exists(path):
        raise ValueError(f"{path} does not exist")
    return {"source": str(path), "target": posixpath.normpath(target), "read_only": is_read_only}


@contextmanager
def naming_file_in_errors(target: str, *, is_file: bool = True) -> Iterator[None]:
    """Add the file name to any PistageError raised in the block, because the master does not know the name.

    If no file has the name `target`, it is sent to the master as the name of an action. The master may then answer that
    it has no such action, although the user meant a file. That error gets a hint, such as "did you mean the file
    ci.yaml?" for the target `ci`. Pass `is_file=False` to leave the hint unchanged.
    """
    try:
        yield
    except PistageError as error:
        error.details.setdefault("file", target)
        if not is_file or error.code is not Code.NOT_FOUND:
            raise
        if file := _file_without_suffix(target):
            error.hint = f"did you mean the file {file}?"
        elif "/" in target:
            error.hint = f"there is no such file either; {error.hint}"
        raise


def _file_without_suffix(target: str) -> str | None:
    """Return the existing file named `target` plus a YAML or JSON suffix, or None."""
    return next((target + suffix for suffix in sorted(_SUFFIXES) if is_file(Path(target + suffix))), None)


def parameters(pairs: Sequence[str], files: Sequence[Path]) -> dict[str, Any]:
    """Read parameters from `--with-file` (a YAML or JSON mapping), and override them with `--with NAME=VALUE`.

    A VALUE of `{from_secret: NAME}` refers to a stored secret, as it does in a file.
    """
    if not files and not pairs:
        return {}
    given: dict[str, Any] = {}
    for file in files:
        node = read_mapping(file, what="--with-file", warn=functools.partial(stdio.print_message, fg="yellow"))
        # An empty file is probably the output of a failed command, and the run would silently use the defaults.
        if node is None:
            hint = "write 'name: value' lines, or {} for no parameters"
            raise PistageError(Code.USAGE, f"{display_name(file, '--with-file')}: the file is empty", hint=hint)
        given |= value_of(node)
    overrides = {name: _stored_secret(text) or value_of_flag(text) for name, text in parse_pairs(pairs).items()}
    return given | overrides


def _stored_secret(text: str) -> dict[str, str] | None:
    """Parse `{from_secret: NAME}` into a mapping. Return None for any other string."""
    if "from_secret" not in text:
        return None
    # The key and the name may each be quoted: groups 1 and 2 are their quotes, and group 3 is the name.
    quoted = rf"""\s*\{{\s*(["']?)from_secret\1\s*:\s*(["']?)({SECRET_NAME})\2\s*\}}\s*"""
    found = re.fullmatch(quoted, text)
    return {"from_secret": found[3]} if found else None


def parse_pairs(pairs: Sequence[str], *, flag: str = "--with") -> dict[str, str]:
    """Parse the NAME=VALUE pairs of a flag."""
    given: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not equals or not name.strip():
            raise PistageError(Code.USAGE, f"{flag}: expected NAME=VALUE, got {pair!r}")
        given[name.strip()] = value
    return given


def local_actions(directory: Path | None) -> Catalogue:
    """Return a catalogue of the pipeline files under `directory`, falling back to the predefined actions.

    Other YAML and JSON files are ignored. Unreadable files are reported only when an action is not found.
    """
    # Maps each action's name to its text and whether it is predefined.
    texts = {name: (text, True) for name, text in predefined_actions().items()}
    unreadable: list[str] = []
    files = _documents_below(directory) if directory else ()
    for file in files:
        try:
            text = read_text(str(file))
        except PistageError as error:
            unreadable.append(str(error))
            continue
        name, problem = _name_in(text)
        if name is not None:
            texts[name] = (text, False)
        elif problem:
            unreadable.append(f"{file}: {problem}")

    def look_up(name: str) -> ActionText | None:
        found = texts.get(name)
        if found is None:
            while unreadable:  # empty the list, so that each file is reported only once
                stdio.print_message(f"ignored {unreadable.pop()}", fg="yellow")
            return None
        text, is_predefined = found
        sha256 = hashlib.sha256(text.encode()).hexdigest()
        # Version 0 means "no version". Only actions that are registered in a cluster have version numbers.
        return ActionText(name=name, text=text, version=0, sha256=sha256, is_predefined=is_predefined)

    return Catalogue(look_up, texts.keys, knows_acceptance=False)


def _documents_below(directory: Path) -> Iterator[Path]:
    for file in sorted(directory.rglob("*")):
        is_hidden = any(part.startswith(".") for part in file.relative_to(directory).parts)
        if file.suffix in _SUFFIXES and not is_hidden and is_file(file):
            yield file


def _name_in(text: str) -> tuple[str | None, str]:
    """Parse `text` as a pipeline file, and return the pair (pipeline name, parse error).

    The name is None if the text is not a pipeline. The error is "" unless the text could not be parsed.
    """
    found = lint_pipeline(text, actions=None, is_stored=True)
    if found.dialect is not None:  # it was recognized as a pipeline file
        return found.name, ""
    if found.errors and not found.is_read:
        return None, str(found.errors[0])
    return None, ""
