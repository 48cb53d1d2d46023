"""Accepted input: `PYTHONPATH=RELEASE PYTHON tests/released/constraints.py >tests/released/constraints-NAME.txt`.

This script records which values each validated field of a release accepts. Each line has the range of numbers or
lengths, found by bisection, and the accepted `PROBES`. The script only calls the validators, so it does not depend on
the library behind them.
"""

import dataclasses
import pkgutil
from collections.abc import Mapping, Sequence
from enum import Enum
from functools import partial
from importlib import import_module
from types import UnionType
from typing import Literal, Union, get_args, get_origin, get_type_hints

import pistage
from pistage.core import codec
from pistage.errors import PistageError

HEX = "0" * 64
PROBES = [
    *(None, True, False, 0, 1, -1, 0.0005, 0.5, 7.0, float("inf"), float("nan"), [], ["a"], [""], [1], [None], {}),
    *({"a": "b"}, {"a": 1}, {"a b": "c"}, ["a\0"], ["a@b"], ["failed"], "", " ", "a", "A", " a", "a b", "a\n", "a\0"),
    *("\ud800", "é", "1", "7", " 7 ", "1_0", "7.0", "0.5", "1e1", "nan", "yes", "Off", "5m", "1Gi", "a=b", "a: b", "{"),
    *("/", "/a", "//a", "/a\n", "~nobody-here/a", "http://a", "https://a", "https://a/?b", "http://127.0.0.1", HEX),
    *(HEX + "\n", f"sha256:{HEX}", f"sha256:{HEX}\n", "10.1.0.0/16", "10.1.0.0/30", "2026-01-01T00:00:00Z"),
]
#: Valid values for required fields that reject the simplest value of their type.
SAMPLES = {
    "JoinBody.digest": HEX,
    "AcceptanceBody.sha256": HEX,
    "BlockBody.digest": HEX,
    "BlobDescriptor.digest": f"sha256:{HEX}",
    "ImageResolved.digest": f"sha256:{HEX}",
    "MountBody.source": "/a",
    "MountBody.target": "/a",
    "WorkingTreeBody.directory": "/a",
    "SingleSignOn.issuer": "https://a",
    "ServerEntry.server": "https://a",
    "Result.state": "failed",
    "RecordTry.verdict": "delivered",
}
_MODELS_IN = ("api_types.requests", "config.services", "master.sso", "master.repositories.forges", "agent.runtimes")
_VALUES_IN = ("core.model", "core.usage", "core.attempt_events", "core.commands.notices", "wire.session")
_VALUES_IN += ("wire.stored_files", "wire.deliveries", "wire.secrets", "wire.git")


def constraints():
    """Return a description of the accepted values for each `module.Class.key`."""
    found = {}
    for kind in _classes():
        base = _sample(kind)
        assert _accepts(kind, base), (kind, base)
        for key, hint, _ in _keys(kind):
            accepts = partial(_accepts_at, kind, base, key)
            verdicts = "".join(".x"[accepts(one)] for one in PROBES) if hasattr(kind, "model_fields") else ""
            if text := f"{_range(hint, accepts)} {verdicts}".strip():
                found[f"{kind.__module__.removeprefix('pistage.')}.{kind.__name__}.{key}"] = text
    return found


def _classes():
    for one in pkgutil.walk_packages(pistage.__path__, "pistage."):
        name = one.name.removeprefix("pistage.")
        if name.startswith(_MODELS_IN + _VALUES_IN):
            own = [kind for kind in vars(import_module(one.name)).values() if isinstance(kind, type)]
            for kind in (kind for kind in own if kind.__module__ == one.name and "root" not in _names(kind)):
                if hasattr(kind, "model_fields") or (name in _VALUES_IN and dataclasses.is_dataclass(kind)):
                    yield kind


def _names(kind):
    return getattr(kind, "model_fields", ())


def _keys(kind):
    """Return the key and type of each field, and whether it is required."""
    hints = get_type_hints(kind)
    if dataclasses.is_dataclass(kind):
        required = {one.name for one in dataclasses.fields(kind) if one.default is one.default_factory}
    else:
        required = {name for name, one in kind.model_fields.items() if one.is_required()}
    if hasattr(kind, "model_fields"):
        return [(one.alias or name, hints[name], name in required) for name, one in kind.model_fields.items()]
    return [(one.name, hints[one.name], one.name in required) for one in dataclasses.fields(kind) if one.name != "kind"]


def _sample(hint):
    origin, parts = get_origin(hint), get_args(hint)
    if origin in (Union, UnionType):
        return _sample(parts[0])
    if origin is Literal or (isinstance(hint, type) and issubclass(hint, Enum)):
        return parts[0] if parts else next(iter(hint)).value
    if origin is not None:
        return {} if origin in (dict, Mapping) else [] if parts[0].__class__ is UnionType else [_sample(parts[0])]
    if hint.__name__ == "Block":
        return {"kind": "sequence", "children": []}
    if hasattr(hint, "model_fields") or dataclasses.is_dataclass(hint):
        tag = [one.default for one in dataclasses.fields(hint) if one.name == "kind"] if _is_value(hint) else []
        made = {key: SAMPLES.get(f"{hint.__name__}.{key}") or _sample(one) for key, one, must in _keys(hint) if must}
        return made | ({"kind": tag[0]} if tag and isinstance(tag[0], str) else {})
    simple = {"int": 1, "float": 1.0, "bool": True, "bytes": b"a", "datetime": "2026-01-01T00:00:00Z"}
    return simple.get(hint.__name__, "a")


def _is_value(kind):
    return not hasattr(kind, "model_fields")


def _accepts(kind, given):
    try:
        codec.from_plain(kind, given) if _is_value(kind) else kind.model_validate(given)
    except (ValueError, PistageError):
        return False
    return True


def _accepts_at(kind, base, key, value):
    return _accepts(kind, base | {key: value})


def _range(hint, accepts):
    if get_origin(hint) in (Union, UnionType):
        hint = get_args(hint)[0]
    if hint in (int, float):
        return _between(accepts, -(2**60), 2**60)
    if hint is str:
        return _between(lambda count: accepts("a" * count), 0, 2**23)
    if get_origin(hint) in (list, tuple, Sequence):
        item = _sample(get_args(hint)[0])
        longest = _between(lambda count: accepts(["a" * count]), 0, 2**13) if item == "a" else ""
        return _between(lambda count: accepts([item] * count), 0, 2**11) + (longest and f"/{longest}")
    return ""


def _between(accepts, lowest, highest):
    inside = next((one for one in (1, 10, 64) if accepts(one)), None)
    if inside is None:
        return ""
    ends = [_last(accepts, inside, end) for end in (lowest, highest)]
    return "" if ends == ["", ""] else "{}..{}".format(*ends)


def _last(accepts, inside, outside):
    if accepts(outside):
        return ""
    while abs(outside - inside) > 1:
        middle = (inside + outside) // 2
        inside, outside = (middle, outside) if accepts(middle) else (inside, middle)
    return inside


if __name__ == "__main__":
    print("\n".join(f"{name} {text}" for name, text in sorted(constraints().items())))
