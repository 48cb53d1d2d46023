"""Expands a GitLab CI file in the same order as GitLab: `include`, then `extends`, then `!reference`.

`conversion.spend` charges a rough estimate of the work to a budget, which stops a file from expanding without limit.
`conversion.attempt` catches a `NotConvertedError` and leaves a `todo` note for the user in the generated pipeline.
"""

from __future__ import annotations

from typing import Final

from pistage.core.values.nodes import ListNode, MapNode, Node, ScalarNode, UnreadableError, shortened, walk_nodes
from pistage.core.values.text import with_newlines
from pistage.core.values.yaml.reader import read_all_yaml
from pistage.importers.conversion import Conversion, Draft, NotConvertedError, as_items, as_mapping, as_text, as_texts
from pistage.value import replace

_LEVELS_MAX: Final = 11  # nesting depth of `extends` and `include`
_DEPTH_MAX: Final = 100


def read_gitlab(text: str, conversion: Conversion, at: Node | None = None) -> MapNode:
    """Parse a file as GitLab does: a repeated key or a `<<` overrides what stands above it, and `spec` is a header.

    `at` is the place for remarks about an included file.
    """
    try:
        roots, faults = read_all_yaml(with_newlines(text.removeprefix("\ufeff")), merges_in_order=True)
        for fault in faults:
            if fault.code == "repeated-key":
                conversion.change(at or fault.at, f"{fault.message}; the last one counts, as at GitLab")
            elif fault.code not in {"tag", "several-documents"}:
                raise fault
    except UnreadableError as error:
        raise NotConvertedError(f"line {error.at.line}: {error.message}") from None
    root = as_mapping(roots[0] if roots else None)
    if root.entries.keys() != {"spec"}:
        return root
    # The first document is only a header, and the pipeline is the second.
    return _merged(root, as_mapping(roots[1] if len(roots) > 1 else None), conversion)


def whole_document(root: MapNode, conversion: Conversion, draft: Draft) -> MapNode:
    """Return the file with its includes, `extends` and references resolved. Unresolved parts become a `todo`."""
    root = _with_includes(root, conversion, draft, ())
    for resolve in (_extended, _referred):  # each pass starts at the nesting level 0
        entries = {}
        for name, node in root.entries.items():
            with conversion.attempt(draft, root.keys[name], name):
                entries[name] = resolve(node, root, conversion, 0)
        root = replace(root, entries=entries)
    return root


def _merged(base: MapNode, overrides: MapNode, conversion: Conversion) -> MapNode:
    """Merge two YAML mappings as GitLab does, with the entries of `overrides` taking precedence.

    Nested mappings are merged recursively. Lists are replaced, not concatenated.
    """
    conversion.spend(len(base.entries) + len(overrides.entries))
    entries = dict(base.entries)
    for name, node in overrides.entries.items():
        other = entries.get(name)
        are_maps = isinstance(node, MapNode) and isinstance(other, MapNode)
        entries[name] = _merged(as_mapping(other), as_mapping(node), conversion) if are_maps else node
    return replace(overrides, entries=entries, keys=base.keys | overrides.keys)


def _with_includes(root: MapNode, conversion: Conversion, draft: Draft, chain: tuple[str, ...]) -> MapNode:
    """Merge a file over the files that it includes. `chain` holds the paths that are being included, to stop cycles."""
    merged = as_mapping(None)
    for item in as_items(root.get("include")):
        with conversion.attempt(draft, item, "include"):
            path = _local_path(item)
            may_be_read = path and path not in chain and len(chain) <= _LEVELS_MAX
            text = conversion.read(path) if may_be_read else None
            if text is None:
                named = " ".join(one.text for one in walk_nodes(item) if isinstance(one, ScalarNode))
                raise NotConvertedError(f"only plain local files are read: copy the jobs of {shortened(named)} here")
            conversion.spend(len(text) // 5 + 1_000)
            included = as_mapping(_placed(read_gitlab(text, conversion, item), item))
            other = _with_includes(included, conversion, draft, (*chain, path))
            merged = _merged(merged, other, conversion)
    return _merged(merged, root.without("include"), conversion)


def _local_path(item: Node) -> str:
    """Return the path of an `include` entry that only names a local file. Otherwise return ""."""
    if not isinstance(item, MapNode):
        return as_text(item).lstrip("/")
    return as_text(item.get("local")).lstrip("/") if item.entries.keys() == {"local"} else ""


def _placed(node: Node, at: Node) -> Node:
    """Return the YAML tree of an included GitLab file with every line number set to that of `at`, the `include` entry.

    Messages about the included content then point to that entry.
    """
    if isinstance(node, MapNode):
        keys = {name: replace(key, line=at.line) for name, key in node.keys.items()}
        node = replace(node, keys=keys, entries={name: _placed(item, at) for name, item in node.entries.items()})
    elif isinstance(node, ListNode):
        node = replace(node, items=tuple(_placed(item, at) for item in node.items))
    return replace(node, line=at.line)


def _extended(job: Node, root: MapNode, conversion: Conversion, level: int) -> Node:
    """Merge a job over the jobs that it `extends`. `level` counts the nested `extends` so far."""
    if not isinstance(job, MapNode) or job.get("extends") is None:
        return job
    merged = as_mapping(None)
    for name in as_texts(job.get("extends")):
        base = root.get(name)
        if level >= _LEVELS_MAX or not isinstance(base, MapNode):
            raise NotConvertedError(f"it extends '{shortened(name)}', which does not exist or extends itself")
        conversion.spend(10)
        merged = _merged(merged, as_mapping(_extended(base, root, conversion, level + 1)), conversion)
    return _merged(merged, job.without("extends"), conversion)


def _referred(node: Node, root: MapNode, conversion: Conversion, depth: int) -> Node:
    """Resolve the `!reference` tags in `node`. Nested lists are flattened, as GitLab does for scripts and rules."""
    conversion.spend(3)
    if depth > _DEPTH_MAX:
        raise NotConvertedError("its references are circular")
    if isinstance(node, MapNode):
        entries = {name: _referred(item, root, conversion, depth + 1) for name, item in node.entries.items()}
        return replace(node, entries=entries)
    if isinstance(node, ListNode):
        items = (_referred(item, root, conversion, depth + 1) for item in node.items)
        return replace(node, items=tuple(one for item in items for one in as_items(item)))
    if not node.is_unknown:
        conversion.spend(len(node.text) // 100)
        return node
    # The parser turns a tag into an unknown scalar. For `!reference [.job, script]`, `rows` is (".job", "script"), and
    # for any other tag it is empty.
    found: Node | None = root if node.rows else None
    for key in node.rows:
        found = found.get(key) if isinstance(found, MapNode) else None
    if found is None:
        raise NotConvertedError(f"the tag or reference [{shortened(', '.join(node.rows))}] cannot be resolved")
    return _referred(found, root, conversion, depth + 1)
