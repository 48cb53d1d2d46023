"""Test that a plan (an expanded pipeline) stays readable by first-release masters during a rolling upgrade.

Those masters understand only version 1 of the Raft commands. Storing the parameters that steps share only once needs
version 2.
"""

import json

import pytest

from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.definition import build_plan
from tests.support.core.definition.documents import library

STEPS = """
name: Tries
image: busybox
uses:
  main:
    - run: "true"
      retry: {limit: 2, on: [failure]}
"""
CLEANUP = 'name: Cleans\nimage: busybox\nrun: "true"\ncleanup_timeout: 10m\n'
PIPELINE = """{"name": "Tries", "pipelineTasks": [
  {"name": "a", "steps": [{"image": "busybox", "retry": {"limit": 2, "on": ["failure"]}}]}]}"""


#: A pipeline with so many parameters that they are stored once in the task instead of in each step.
SHARED = json.dumps(
    {"name": "Many", "image": "busybox", "run": "true", "with": {f"p{n}": "x" * 100 for n in range(200)}}
)


@pytest.mark.parametrize(
    "text", [STEPS, PIPELINE, SHARED, CLEANUP], ids=["steps", "pipeline", "shared parameters", "cleanup"]
)
@pytest.mark.parametrize(("may_share", "version"), [(False, 1), (True, 2)])
def test_plan_needs_command_version_2_only_if_it_may_use_shared_parameters(
    text: str, may_share: bool, version: int
) -> None:
    plan = build_plan(text, actions=library({}), may_share=may_share).plan
    command = c.SubmitRun(at=1, run_id="r", project="default", owner="o", plan=plan, source=text)
    assert versions.version_of(command) == version
