"""Readers for `volumes` and `networks`: their declarations in a pipeline file, and their use by steps.

Both are created for each run under unique names and removed afterward. `external: true` uses an existing one.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from pistage.core.definition.document import schemas
from pistage.core.definition.document.declaration import KeySpec, Schema, level_of
from pistage.core.definition.document.fields import (
    boolean_field,
    check_keys,
    list_field,
    map_field,
    name_field,
    text_field,
    wrong_kind,
)
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.plans.engine_strings import Alphabet
from pistage.core.plans.plan import Attachment, Mount, Network, Volume
from pistage.core.values.nodes import (
    ListNode,
    MapNode,
    Node,
    ScalarNode,
    SourcePosition,
    is_null,
    shortened,
    walk_nodes,
)
from pistage.value import replace

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}")
_OWN_FILES = "to mount local files, use pistage run --mount .:/src; a path on the agent's machine starts with '/'"
_NAME_RULE = "letters, digits, '_', '.' and '-', at most 100 of them"
_MOUNT = "name:/path, /host/path:/path, each with an optional :ro"
_PATH_CHARS_MAX = 4096

VOLUME: Final = level_of(
    "a volume",
    KeySpec("name", "A volume.", schemas.text(), example="data"),
    KeySpec("source", "A volume, or a directory of the agent's machine.", schemas.text(), example="/srv/data"),
    KeySpec(
        "target", "The path of a mount in the containers. Declarations have none.", schemas.path(), example="/data"
    ),
    KeySpec("read_only", "Whether it is read-only.", schemas.boolean(), default=False, example=True),
)
NETWORK: Final = level_of(
    "a step's network",
    KeySpec("name", "The name of the network.", schemas.text(), example="backend"),
    KeySpec("aliases", "Additional host names in the network.", schemas.list_of(schemas.text()), example=["api"]),
)
_OF_DECLARED: Final = (
    KeySpec("name", "The name.", schemas.text(), example="shared"),
    KeySpec(
        "driver",
        "The Docker driver.",
        schemas.text(),
        default_text="`local` for a volume, and `bridge` for a network",
        example="custom",
    ),
    KeySpec(
        "external", "Whether it already exists and outlives the run.", schemas.boolean(), default=False, example=True
    ),
)
DECLARED: Final = {label: level_of(f"an item of {label}", *_OF_DECLARED) for label in ("volumes", "networks")}


class _Declaration(NamedTuple):
    """The settings of a declared volume or network."""

    driver: str | None = None
    is_external: bool = False  # it already exists


def mounts_schema() -> Schema:
    expected = "expected name:/path or /host/path:/path, each with an optional :ro"
    short = schemas.text(r"^[^:]+:/[^:]*(?::r[ow])?$") | {"patternErrorMessage": expected}
    return schemas.list_of(schemas.any_of(short, mount_schema()))


def mount_schema() -> Schema:
    """Return the schema of a mount written as a mapping, which needs `target`, and either `name` or `source`."""
    name_or_source: Schema = {"if": {"required": ["name"]}, "else": {"required": ["source"]}}
    return schemas.mapping(VOLUME, "target") | name_or_source


def network_schema() -> Schema:
    return schemas.mapping(NETWORK, "name")


def declared_schema(label: str, used: Schema) -> Schema:
    """Return the JSON Schema of a file's top-level `volumes` or `networks` key, as selected by `label`.

    The value is a mapping of declarations by name, or a list. The list may also contain items that mount a volume or
    join a network, whose schema is `used`.
    """
    listed = schemas.list_of(schemas.any_of(schemas.text(), schemas.mapping(DECLARED[label], "name"), used))
    return schemas.any_of(listed, schemas.map_of(schemas.absent_or(schemas.mapping(DECLARED[label]))))


def declared_volumes(report: DocumentReport, node: Node | None) -> dict[str, Volume]:
    """Read the declared volumes from a list or a mapping by name. Items that mount a volume are skipped."""
    declared = _declared(report, node, "volumes")
    return {
        name: Volume(name=name, driver=driver or "local", is_external=is_external)
        for name, (driver, is_external) in declared.items()
    }


def declared_networks(report: DocumentReport, node: Node | None) -> dict[str, Network]:
    """Read the declared networks from a list or a mapping by name."""
    declared = _declared(report, node, "networks")
    return {
        name: Network(name=name, driver=driver or "bridge", is_external=is_external)
        for name, (driver, is_external) in declared.items()
    }


def _declared(report: DocumentReport, node: Node | None, label: str) -> dict[str, _Declaration]:
    """Read the volumes or networks that a file declares, by name. `label` is "volumes" or "networks"."""
    found: dict[str, _Declaration] = {}
    for name, at, item in _declaring_items(report, node, label):
        if not is_name(report, at, name, label):
            continue
        if name in found:
            report.error(at, "repeated-name", f"'{shortened(name)}' is declared twice in {label}", "keep one of them")
        found[name] = _read_declaration(report, item, label)
    return found


def _declaring_items(
    report: DocumentReport, node: Node | None, label: str
) -> Iterator[tuple[str, SourcePosition, Node | None]]:
    """Yield the name, source position and settings of each volume or network that `node` declares.

    The settings are None for a bare name in a list.
    """
    if isinstance(node, MapNode):
        yield from ((name, node.keys[name], item) for name, item in node.entries.items())
        return
    for item in list_field(report, node, label, f"a list or a mapping of {label}"):
        if isinstance(item, ScalarNode):
            text = text_field(report, item, f"an item of {label}")
            if text is not None and ":" not in text:  # with a colon, as in `data:/data`, the item is a mount
                yield text, item, None
        elif isinstance(item, MapNode) and not _is_mount_or_attachment(item):
            if item.get("name") is None:
                report.error(item, "no-name", f"an item of {label} has no 'name'", "give it 'name: …'")
            name = text_field(report, item.get("name"), "name")
            if name is not None:
                yield name, item, item
        elif isinstance(item, ListNode):
            wrong_kind(report, item, f"an item of {label}", "a name or a mapping with 'name'", "write '- name: …'")


def _read_declaration(report: DocumentReport, node: Node | None, label: str) -> _Declaration:
    if node is None or is_null(node):
        return _Declaration()
    mapping = map_field(report, node, f"an item of {label}", "a mapping with 'driver' or 'external'")
    if mapping is None:
        return _Declaration()
    check_keys(report, mapping, DECLARED[label])
    driver = text_field(report, mapping.get("driver"), "driver")
    if driver and not Alphabet.DRIVER.allows(driver):
        message = f"'{shortened(driver)}' is not a valid driver"
        report.error(mapping.entries["driver"], "bad-name", message, f"write {Alphabet.DRIVER.expected}")
    return _Declaration(driver, is_external=boolean_field(report, mapping.get("external"), "external"))


def _is_mount_or_attachment(item: MapNode) -> bool:
    return item.get("target") is not None or item.get("aliases") is not None


def is_name(report: DocumentReport, at: SourcePosition, name: str, label: str) -> bool:
    """Return whether `name` is a valid volume or network name. If not, report the reason."""
    if _NAME.fullmatch(name):
        return True
    report.error(at, "bad-name", f"'{shortened(name)}' is not a valid name in {label}", f"a name has {_NAME_RULE}")
    return False


def queue_field(report: DocumentReport, node: Node, label: str) -> str | None:
    """Read a queue name, which follows the same rules as a volume name."""
    name = name_field(report, node, node, label)
    return name if name is not None and is_name(report, node, name, label) else None


def mounts_field(report: DocumentReport, node: Node | None, *, declares: bool = False) -> tuple[Mount, ...]:
    """Read the mounts in a `volumes` key: which volumes and host directories a container gets, and where.

    At the top of a file, `volumes` can also declare new volumes. Pass `declares=True` for that position, so that the
    declarations are skipped instead of being read as mounts.
    """
    if declares and isinstance(node, MapNode):
        return ()
    found: dict[str, Mount] = {}
    for item in list_field(report, node, "volumes", f"a list of {_MOUNT}"):
        is_bare_name = isinstance(item, ScalarNode) and ":" not in item.text
        if declares and (_is_declaration(item) or is_bare_name):
            continue
        mount = _long_mount(report, item) if isinstance(item, MapNode) else _short_mount(report, item)
        if mount is None:
            continue
        if mount.target in found:
            report.error(item, "repeated-target", f"two volumes have the target {mount.target}", "keep one of them")
        found[mount.target] = mount
    return tuple(found.values())


def _is_declaration(item: Node) -> bool:
    return isinstance(item, MapNode) and not _is_mount_or_attachment(item)


def _short_mount(report: DocumentReport, item: Node) -> Mount | None:
    text = text_field(report, item, "an item of volumes")
    if text is None:
        return None
    source, _, rest = text.partition(":")
    target, colon, mode = rest.partition(":")
    has_valid_mode = not colon or mode in ("ro", "rw")
    if not source or not target or not has_valid_mode:
        report.error(
            item, "bad-volume", f"a volume must be {_MOUNT}, not '{shortened(text)}'", "for example, write cache:/cache"
        )
        return None
    return _mount(report, item, source, target, mode == "ro")


def _long_mount(report: DocumentReport, item: MapNode) -> Mount | None:
    check_keys(report, item, VOLUME)
    source_node = item.get("source") or item.get("name")
    source = text_field(report, source_node, "name")
    target = text_field(report, item.get("target"), "target")
    if source_node is None or item.get("target") is None:
        report.error(item, "bad-volume", "a volume needs 'name' and 'target'", f"or write it as {_MOUNT}")
    if source is None or target is None:
        return None
    return _mount(report, _position_of(item), source, target, boolean_field(report, item.get("read_only"), "read_only"))


def _mount(report: DocumentReport, at: SourcePosition, source: str, target: str, is_read_only: bool) -> Mount | None:
    is_bind = source.startswith("/")
    if not is_bind and not _NAME.fullmatch(source):
        report.error(
            at,
            "bad-volume",
            f"'{shortened(source)}' is neither the name of a volume nor an absolute path",
            _OWN_FILES if source.startswith((".", "~", "$")) else f"a name has {_NAME_RULE}; a path starts with '/'",
        )
        return None
    paths = [source, target] if is_bind else [target]
    are_valid = [is_path(report, at, path, "a volume's path") for path in paths]  # reports every invalid one
    if not all(are_valid):
        return None
    unsafe = [path for path in paths if not Alphabet.MOUNT_PATH.allows(path)]
    if unsafe:
        message = f"'{shortened(unsafe[0])}' cannot be mounted, since an engine could read a part of it as options"
        report.error(at, "bad-path", message, f"use {Alphabet.MOUNT_PATH.expected}")
        return None
    if posixpath.normpath(target) == "/":
        report.error(at, "bad-path", "a volume's target cannot be '/'", "mount it at a subdirectory")
        return None
    return Mount(
        kind="bind" if is_bind else "volume",
        source=posixpath.normpath(source) if is_bind else source,
        target=posixpath.normpath(target),
        is_read_only=is_read_only,
    )


def directory_field(report: DocumentReport, node: Node | None, label: str) -> str | None:
    """Read an absolute path inside a container."""
    text = text_field(report, node, label)
    if text is None or node is None:
        return None
    return text if is_path(report, node, text, label) else None


def workdir_field(report: DocumentReport, node: Node | None, label: str) -> str | None:
    """Read a working directory inside a container. A relative path is resolved against /workspace."""
    if isinstance(node, ScalarNode) and node.text.isspace():
        report.slip(
            node, "empty", f"{label} has only white space", f"write a directory, or remove '{label}'", effect=""
        )
    # `~` and `$` are not expanded, so such a path is left as it is, to be rejected as not absolute.
    if isinstance(node, ScalarNode) and node.text and not node.text.startswith(("/", "~", "$")):
        parts = (part for part in node.text.split("/") if part not in {"", "."})
        node = replace(node, text="/".join(("/workspace", *parts)))
    return directory_field(report, node, label)


def is_path(report: DocumentReport, at: SourcePosition, path: str, label: str) -> bool:
    """Return whether `path` is absolute, printable and free of `..`. If not, report the reason."""
    if not path.startswith("/") or path.startswith("//"):
        report.error(at, "bad-path", f"{label} must be absolute, not '{shortened(path)}'", "start it with one '/'")
    elif ".." in path.split("/"):
        report.error(at, "bad-path", f"{label} cannot contain '..': '{shortened(path)}'", "write the path without '..'")
    elif len(path) > _PATH_CHARS_MAX or not path.isprintable():
        report.error(
            at, "bad-path", f"{label} is too long or contains a character that cannot be shown", "write a plain path"
        )
    else:
        return True
    return False


def attachments_field(report: DocumentReport, node: Node | None, *, declares: bool = False) -> tuple[Attachment, ...]:
    """Read the networks that a step joins ("attachments"), written as names or as mappings with a name and aliases.

    Pass `declares=True` for the top of a file, where `networks` can also hold declarations, which are skipped.
    """
    if declares and isinstance(node, MapNode):
        return ()
    found: dict[str, Attachment] = {}
    for item in list_field(report, node, "networks", "a list of networks"):
        if declares and _is_declaration(item):
            continue
        joined = _attachment(report, item)
        if joined is not None:
            found[joined.network] = joined
    return tuple(found.values())


def _attachment(report: DocumentReport, item: Node) -> Attachment | None:
    if isinstance(item, ListNode):
        report.error(
            item, "wrong-kind", "an item of networks must be a name or a mapping, not a list", "write '- name: …'"
        )
        return None
    if isinstance(item, ScalarNode):
        name = text_field(report, item, "an item of networks")
        return Attachment(network=name) if name is not None and is_name(report, item, name, "networks") else None
    check_keys(report, item, NETWORK)
    if item.get("name") is None:
        report.error(item, "no-name", "an item of networks has no 'name'", "give it 'name: …'")
    name = text_field(report, item.get("name"), "name")
    aliases = [text_field(report, alias, "an alias") for alias in list_field(report, item.get("aliases"), "aliases")]
    at = _position_of(item)
    if name is None or not is_name(report, at, name, "networks"):
        return None
    good = [alias for alias in aliases if alias is not None and is_name(report, at, alias, "aliases")]
    return Attachment(network=name, aliases=tuple(good))


def _position_of(item: MapNode) -> SourcePosition:
    """Return where to report an invalid value in `item`, which is normally `item` itself.

    In a step that does not run, values with templates are not validated. Their nodes are marked `is_skipped`, and the
    report drops any error at a marked node. If `item` contains a marked node, return that node instead of `item`, so
    that errors about `item` are dropped too.
    """
    return next((one for one in walk_nodes(item) if isinstance(one, ScalarNode) and one.is_skipped), item)
