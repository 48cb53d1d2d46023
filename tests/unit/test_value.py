"""Tests of the dataclass-like base classes in `pistage.value`: comparison, `repr` and storage.

Some tests check rules for all their subclasses, such as that no `repr` shows a password.
"""

import copy
import dataclasses
import pickle
import pkgutil
import re
from importlib import import_module
from typing import get_args, get_type_hints

import pytest

import pistage
from pistage.core import codec
from pistage.core.plans.plan import Block, ParallelBlock, RegistryAuth, Step, Task
from pistage.core.values.scalars import Number
from pistage.errors import PistageError
from pistage.value import Frozen, Hidden, Mutable, Tagged, replace, shown_fields


class Place(Frozen, kw_only=False, order=True, not_compared="note"):
    line: int
    note: str = ""


class Login(Tagged, tag="login"):
    user: str
    password: Hidden[str] = ""


@pytest.fixture(scope="module")
def classes() -> list[type]:
    for module in pkgutil.walk_packages(pistage.__path__, "pistage."):
        if not module.name.endswith("__main__"):
            import_module(module.name)
    found = [Frozen, Mutable]
    for kind in found:
        found += kind.__subclasses__()
    return [kind for kind in found if kind.__module__.startswith("pistage.")]


def test_field_excluded_from_comparison_is_ignored_in_equality_and_order() -> None:
    assert Place(1, "a") == Place(1, "b") and len({Place(1, "a"), Place(1, "b")}) == 1
    assert Place(1, "b") < Place(2, "a") and Place(1, "b") <= Place(1, "a") and Place(1) != Place(2)
    assert Place(1) != (1, "")


def test_hidden_field_is_stored_but_left_out_of_repr() -> None:
    login = Login(user="ada", password="s3cret")
    assert repr([login]) == "[Login(user='ada')]" and "s3cret" not in f"{login} {login.__rich_repr__()}"
    assert codec.to_plain(Login, login) == {"kind": "login", "user": "ada", "password": "s3cret"}
    assert "s3cret" not in repr(RegistryAuth(username="s3cret", password="s3cret"))


def test_no_repr_shows_a_password(classes: list[type]) -> None:
    assert len(classes) > 700
    secret = re.compile(r"password|app_key|clone_token|hook_secret|verifier|secret_if_new")
    shown = [(kind, name) for kind in classes for name in shown_fields(kind) if secret.fullmatch(name)]
    assert [(kind, name) for kind, name in shown if get_type_hints(kind)[name] in (str, str | None)] == []


def test_float_fields_have_float_defaults(classes: list[type]) -> None:
    """Otherwise `3600` would be stored where other releases store `3600.0`, and the masters' states would differ."""
    floats = [
        (kind.__name__, one.name, one.default)
        for kind in classes
        for one in dataclasses.fields(kind)
        if float in (one.type, *get_args(one.type))
    ]
    assert len(floats) > 20 and [one for one in floats if type(one[2]) is int] == []


def test_values_remain_compatible_with_dataclass_functions() -> None:
    step = Step(kind="step", id="1", name="a", context="c1")
    block = Block(kind="parallel", children=(step,))
    assert isinstance(block, ParallelBlock) and block.kind == "parallel"
    assert dataclasses.replace(block, name="b") == replace(block, name="b")
    assert dataclasses.replace(block, kind="sequence") == Block(kind="sequence", children=(step,))
    assert dataclasses.asdict(block)["children"][0]["kind"] == "step"
    assert pickle.loads(pickle.dumps(block)) == copy.deepcopy(block) == block
    assert codec.from_json(Block, codec.to_json(Block, block)) == block
    with pytest.raises(TypeError, match="no kind"):
        Step(kind="login", id="1", name="a", context="c1")
    with pytest.raises(AttributeError):
        step.name = "b"


def test_number_that_remembers_its_source_text_is_stored_as_a_plain_number() -> None:
    assert codec.to_json(dict, {"a": Number("1.50"), "b": Number("7"), "c": 1e-5}) == '{"a":1.5,"b":7,"c":1e-05}'


@pytest.mark.parametrize("text", ["", "[" * 100_000, b"\xff", "\ud800", None, 7, '{"name": 1}'], ids=lambda _: "")
def test_corrupt_row_raises_pistage_error(text: object) -> None:
    with pytest.raises(PistageError, match="not a valid Task"):
        codec.from_json(Task, text)


def test_inherited_fields_are_compared_too() -> None:
    class Base(Frozen):
        name: str

    class Noted(Base, not_compared="note"):
        line: int
        note: str

    assert Noted(name="a", line=1, note="x") == Noted(name="a", line=1, note="y")
    assert Noted(name="a", line=1, note="x") != Noted(name="b", line=1, note="x")
