"""The tables of the threat model are whole: the explorer can evaluate them, and they classify every route and key."""

from tests.support.guards import table
from tests.support.guards.oracle import Conditions


def test_every_condition_is_explained_evaluated_and_needed_by_a_grant() -> None:
    needed = {name for needs, in_strict in table.GRANTS.values() for name in needs + in_strict}
    evaluated = {name.replace("_", "-") for name, one in vars(Conditions).items() if callable(one) and name[0] != "_"}
    assert needed == table.SINCE.keys() == evaluated | {"passed"}  # that is of a commit: `Oracle.check_statuses`
    assert table.AFFECTED - needed == set()
