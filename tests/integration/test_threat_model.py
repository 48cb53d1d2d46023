"""Tests that the tables in the security threat model document are complete.

They must classify every API route and every key of a pipeline file. The access control simulator must be able to
evaluate each condition under which the tables allow access.
"""

import re

from pistage.core.definition.keys.table import KEYS
from pistage.master.api.routes import declared_routes
from tests.support.access_simulator import threat_model
from tests.support.access_simulator.oracle import Conditions


def test_every_condition_is_documented_evaluated_and_used() -> None:
    needed = {name for needs, in_strict in threat_model.GRANTS.values() for name in needs + in_strict}
    evaluated = {name.replace("_", "-") for name, one in vars(Conditions).items() if callable(one) and name[0] != "_"}
    # "passed" applies to a commit: see `Oracle.check_statuses`.
    assert needed == threat_model.SINCE.keys() == evaluated | {"passed"}
    assert threat_model.AFFECTED - needed == set()


def test_every_route_is_classified_once() -> None:
    """`test_roles.py` calls each route with every role."""
    declared = [f"{one.method} {path}" for one in declared_routes() for path in (one.path, *one.aliases)]
    templates = sorted(re.sub(r":[^}]+}", "}", route) for route in declared)
    assert sorted(route for route, _ in threat_model.LOWEST_CALLERS) == templates, (
        "see docs/concepts/threat-model.md#routes"
    )


def test_every_pipeline_key_is_classified_once() -> None:
    assert sorted(threat_model.KEYS) == sorted({key.name for key in KEYS}), (
        "see docs/concepts/threat-model.md#pipeline-keys"
    )
