"""Tests of when a simulated event needs a confirmation."""

import pytest

from pistage.cli.simulated_events import confirm_effects
from pistage.core import codec
from pistage.core.plans.plan import Task
from pistage.errors import PistageError
from tests.support.core.definition.documents import only_task


@pytest.mark.parametrize("keys", ["secrets: {K: key}", "services: {db: {image: b, secrets: {K: key}}}"])
def test_a_secret_of_a_step_or_a_service_needs_a_confirmation(keys: str) -> None:
    task = only_task(f"name: A\nimage: a\ntasks: {{test: {{run: x, {keys}}}}}")
    with pytest.raises(PistageError, match="secrets: test"):
        confirm_effects({"tasks": [codec.to_jsonable(Task, task)], "git": {"simulated": {"event": "push"}}})
