"""What is postponed while a cluster is loaded happens when it is needed, and nobody sees a difference."""

from __future__ import annotations

import copy
import dataclasses
import itertools
import re
import ssl
import sys
from collections.abc import Callable
from dataclasses import FrozenInstanceError, asdict, field, fields, is_dataclass, replace
from pathlib import Path
from typing import Any

import pytest
import trustme
from pydantic import TypeAdapter

from pistage.cli.process.first_instances import FIRST_INSTANCES
from pistage.cli.process.late_classes import late_classes
from pistage.cli.process.late_methods import late_methods
from pistage.cli.process.late_patterns import late_patterns
from pistage.cli.process.loading import late_certificates
from pistage.cli.process.plain_dictionaries import plain_dictionaries


def classes() -> tuple[type[Any], type[Any], type[Any]]:
    @dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
    class Frozen:
        name: str
        numbers: tuple[int, ...] = ()

    @dataclasses.dataclass(frozen=True, slots=True)
    class Checked:
        name: str
        numbers: list[int] = field(default_factory=list)

        def __post_init__(self) -> None:
            if not self.name:
                raise ValueError("no name")

    @dataclasses.dataclass(slots=True)
    class Changing(Base):
        more: str = "more"

    return Frozen, Checked, Changing


@dataclasses.dataclass(slots=True)
class Base:
    name: str


def seen(kinds: tuple[type[Any], ...]) -> list[object]:
    """What can be seen of the classes and of their instances."""
    frozen, checked, changing = kinds
    made = [frozen(name="a", numbers=(1,)), checked("a", [1]), changing("a")]
    found: list[object] = [repr(one) for one in made]
    found += [one == copy.copy(one) and one != replace(one, name="b") for one in made]
    found += [asdict(one) for one in made]
    found += [hash(made[0]) == hash(frozen(name="a", numbers=(1,)))]
    found += [made[0].__eq__(made[1]), kinds[0].__match_args__, kinds[1].__match_args__]
    changing("a").name = "b"
    for wrong in (
        lambda: frozen("a"), frozen, lambda: checked(""), lambda: hash(made[2]), lambda: changing(other=1),
        lambda: setattr(made[0], "name", "b"), lambda: delattr(made[0], "name"),
    ):  # fmt: skip
        with pytest.raises((TypeError, ValueError, FrozenInstanceError)) as caught:
            wrong()
        found.append((caught.type, str(caught.value)))
    return found


def test_dataclasses_whose_methods_are_compiled_late_are_like_any_others() -> None:
    with late_methods():
        late = classes()
    assert seen(late) == seen(classes())
    assert seen(late) == seen(late), "also once all is compiled"


def test_dataclasses_that_are_finished_late_are_like_any_others() -> None:
    with late_classes():
        late = classes()
    assert seen(late) == seen(classes())
    assert seen(late) == seen(late), "also once they are finished"


def test_a_class_is_finished_only_once_it_has_many_instances() -> None:
    with late_classes():
        frozen, checked, _ = classes()
    made = [frozen(name="a") for _ in range(FIRST_INSTANCES)]
    assert not isinstance(vars(frozen)["__dataclass_fields__"], dict)
    assert frozen(name="a") == made[0]
    assert isinstance(vars(frozen)["__dataclass_fields__"], dict)
    assert not isinstance(vars(checked)["__dataclass_fields__"], dict)


def test_any_first_call_of_a_class_does_what_that_of_any_other_does() -> None:
    def outcome(kind: type[Any], placed: tuple[Any, ...], named: dict[str, Any]) -> object:
        try:
            made = kind(*placed, **named)
            made.name = "other"
        except FrozenInstanceError as error:
            return str(error), made.name, made.numbers
        except (TypeError, ValueError) as error:
            return type(error), str(error)
        raise AssertionError("it is frozen")

    names = [{}, {"name": "b"}, {"name": ""}, {"numbers": [2]}, {"name": "b", "numbers": [2]}, {"name": "b", "self": 1}]
    for which, count, named in itertools.product((0, 1), range(4), names):
        with late_classes():
            late = classes()[which]
        placed = ("a", [1], "more")[:count]
        assert outcome(late, placed, named) == outcome(classes()[which], placed, named)


def test_first_instances_share_no_default_that_a_factory_makes() -> None:
    with late_classes():
        checked = classes()[1]
    assert checked("a").numbers is not checked("a").numbers


@pytest.mark.parametrize(
    "ask",
    [
        fields, is_dataclass, lambda kind: kind.__match_args__, lambda kind: kind.__dataclass_params__.frozen,
        lambda kind: kind("a"), lambda kind: kind.__eq__(kind("a"), kind("b")),
        lambda kind: TypeAdapter(kind).json_schema(),
    ],
)  # fmt: skip
def test_a_class_that_is_not_finished_answers_like_any_other(ask: Callable[[Any], object]) -> None:
    with late_classes():
        late = classes()[1]
    assert str(ask(late)) == str(ask(classes()[1]))


def test_an_instance_from_another_process_is_like_any_other() -> None:
    with late_classes():
        first, second = classes()[1], classes()[1]
    made = first("a", [1])
    copied = second.__new__(second)  # what pickle does
    copied.__setstate__(made.__getstate__())
    assert repr(copied) == repr(made)
    assert copied == second("a", [1])


@pytest.mark.skipif(sys.version_info >= (3, 13), reason="Python compiles all methods of a class at once")
def test_a_method_is_compiled_once_and_only_if_it_is_called() -> None:
    with late_methods():
        frozen, *_ = classes()
    before = dict(vars(frozen))
    frozen(name="a")
    changed = {name for name, value in vars(frozen).items() if before[name] is not value}
    assert changed == {"__init__"}
    compiled = frozen.__init__
    frozen(name="b")
    assert frozen.__init__ is compiled


def module(text: str) -> dict[str, Any]:
    """What a module of the program defines."""
    names: dict[str, Any] = {"__name__": "pistage.some"}
    exec(text, names)
    return names


def test_a_pattern_that_is_compiled_late_matches_like_any_other() -> None:
    source = 'import re\npattern = re.compile("(?P<word>[a-z]+) ([0-9]+)", re.IGNORECASE)'
    with late_patterns():
        late = module(source)["pattern"]
    now = module(source)["pattern"]
    assert not isinstance(late, re.Pattern)
    assert late.fullmatch("Word 1")["word"] == now.fullmatch("Word 1")["word"]
    assert late.sub("", "a word 2 more") == now.sub("", "a word 2 more")
    assert (late.pattern, late.flags, late.groups) == (now.pattern, now.flags, now.groups)


def test_a_plain_dictionary_is_what_a_typed_one_makes() -> None:
    source = """
from typing import TypedDict
class Base(TypedDict):
    a: int
class Both(Base, total=False):
    b: str
made = Both(a=1), Both({"a": 1, "b": ""})
"""
    with plain_dictionaries():
        plain = module(source)["made"]
    assert plain == module(source)["made"]
    assert [type(one) for one in plain] == [dict, dict]


@pytest.mark.parametrize("is_known", [True, False])
def test_a_late_context_trusts_exactly_the_authorities_of_the_system(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_known: bool
) -> None:
    authority, stranger = trustme.CA(), trustme.CA()
    (authority if is_known else stranger).cert_pem.write_to_path(tmp_path / "system.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "system.pem"))
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path / "none"))
    with late_certificates():
        context = ssl.create_default_context()
    assert not context.get_ca_certs()
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("example.org").configure_cert(server)
    if is_known:
        shake_hands(context, server)
    else:
        with pytest.raises(ssl.SSLCertVerificationError):
            shake_hands(context, server)
    assert len(ssl.create_default_context().get_ca_certs()) == 1, "those made later read them at once"


def shake_hands(context: ssl.SSLContext, server: ssl.SSLContext) -> None:
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [
        context.wrap_bio(back, there, server_hostname="example.org"),
        server.wrap_bio(there, back, server_side=True),
    ]
    for _ in range(10):
        for side in list(sides):
            try:
                side.do_handshake()
            except ssl.SSLWantReadError:
                continue
            sides.remove(side)
    assert not sides
