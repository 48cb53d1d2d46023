"""Tests that the state machine ignores the interpreter's Unicode version. Expected values are Python 3.13's."""

import ast

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.definition.source.registry_passwords import has_passwords
from pistage.core.machine.audited_settings import detail_of
from pistage.core.machine.environment_scopes import EnvironmentKey
from pistage.core.machine.outcome import Transaction
from pistage.core.machine.repositories.environment_settings import create, misspelling
from pistage.core.machine.stored_reasons import stored_reason
from pistage.core.plans.registries import registry_of
from pistage.core.plans.secrets import name_of_value
from pistage.core.plans.variants import step_name_for
from pistage.core.reasons import ReasonCode
from pistage.core.repositories.environments import SHARED
from tests.support.cases import assert_none
from tests.support.core.machine.cluster import Cluster
from tests.support.paths import ROOT

# Unicode 15.1 has none of these.
EMOJI = "\U0001fae9"
LETTER = "\U000323b0"
CAPITAL = "\ua7cb"
DIGIT = "\U00010d40"


def test_a_refusal_escapes_a_newer_character(cluster: Cluster) -> None:
    """The message enters the state digest before command version 7."""
    error = cluster.apply(c.DeleteQueue(name=f"é{EMOJI}")).error
    assert error is not None
    assert error.message == r"nothing was said about a queue 'é\U0001fae9'"


def test_a_stored_sentence_escapes_a_newer_character_only_in_quotes(cluster: Cluster) -> None:
    reason = ReasonCode.TASK_ENDED.of(task=EMOJI, cause=EMOJI)
    assert stored_reason(Transaction(cluster.db, 1, 0), reason) == rf"task '\U0001fae9': {EMOJI}"


def test_a_newer_letter_does_not_distinguish_an_environment_from_a_protected_one(cluster: Cluster) -> None:
    cluster.apply(c.RaiseVersion(command_version=versions.NEWEST))
    tx = Transaction(cluster.db, 2, 0)
    create(tx, EnvironmentKey("default", "prod", SHARED))
    cluster.db.execute("""UPDATE environment SET rule = '{"repositories": ["shop"]}'""")
    refusal = misspelling(tx, EnvironmentKey("default", f"prod{LETTER}", SHARED))
    assert refusal == ReasonCode.ENVIRONMENT_MISSPELT.of(environment=f"prod{LETTER}", similar="prod")
    assert misspelling(tx, EnvironmentKey("default", "prodé", SHARED)) is None


def test_a_step_name_drops_newer_characters() -> None:
    assert step_name_for("test {{ .matrix.a }}", {"a": f"é{EMOJI}"}) == "test é"


def test_a_newer_letter_is_no_part_of_a_matrix_name() -> None:
    name = f"test {{{{ .matrix.{LETTER} }}}}"
    assert step_name_for(name, {LETTER: "x"}) == name


def test_an_audit_detail_escapes_a_newer_character() -> None:
    assert detail_of(f"x{EMOJI}") == r'"x\ud83e\udee9"'
    assert detail_of("x😀") == "x😀"


def test_a_newer_letter_ends_the_key_of_a_password() -> None:
    assert has_passwords(f"authConfig: {{password{LETTER}: x}}")


def test_a_newer_capital_letter_does_not_make_a_registry_host() -> None:
    assert registry_of(f"{CAPITAL}/app") == "docker.io"


def test_a_newer_digit_does_not_number_the_value_of_a_secret() -> None:
    assert name_of_value(f"key#{DIGIT}") == f"key#{DIGIT}"
    assert name_of_value("key#12") == "key"


def test_the_state_machine_uses_neither_repr_nor_the_case_methods_of_str() -> None:
    assert_none(
        f"{file.relative_to(ROOT)}:{node.lineno}: go through pistage.core.values.stable_unicode"
        for file in (ROOT / "pistage/core/machine").rglob("*.py")
        for node in ast.walk(ast.parse(file.read_bytes()))
        if isinstance(node, ast.expr) and _depends_on_unicode_version(node)
    )


def _depends_on_unicode_version(node: ast.expr) -> bool:
    match node:
        case ast.FormattedValue(conversion=conversion):
            return conversion == ord("r")
        case ast.Name("repr") | ast.Attribute(attr="lower" | "upper" | "casefold" | "isalnum" | "isalpha" | "isdigit"):
            return True
        case _:
            return False
