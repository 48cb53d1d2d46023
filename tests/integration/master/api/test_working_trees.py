"""Tests of submitting a run that checks out a developer's local Git working tree.

Only a local cluster on the user's own machine accepts such a submission, and only as a local run.
"""

import json
from typing import Any

import pytest

from pistage.errors import PistageError
from pistage.master.planning.planner import parse_submission
from tests.support.master.fakes import Api

TREE = {"directory": "/srv/tree", "file": ".pistage/ci.yaml", "branch": "main"}
DEFINITION = "name: CI\nimage: busybox\nrun: x\n"


async def test_regular_cluster_rejects_a_working_tree(api: Api) -> None:
    for path in ("/api/v1/runs", "/api/v1/plan"):
        status, refusal = await api.call("POST", path, json={"definition": DEFINITION, "working_tree": TREE})
        assert status == 403 and "does not accept working_tree" in str(refusal)
    assert (await api.call("GET", "/api/v1/runs"))[1]["items"] == []


@pytest.mark.parametrize(
    "wrong",
    [
        {"repository": "shop/prices"},
        {"event": "push"},
        {"commit": "--all"},
        {"directory": "tree"},
        {"file": "ci.yaml"},
        {"files": {".pistage/\ud800.yaml": ""}},
        {"files": {".pistage/a.yaml": "\ud800"}},
        {"files": {f".pistage/{number}.yaml": "" for number in range(100)}},
    ],
)
def test_working_tree_with_invalid_fields_or_files_is_rejected(wrong: dict[str, Any]) -> None:
    with pytest.raises(PistageError):
        parse_submission(json.dumps({"definition": DEFINITION, "working_tree": TREE | wrong}).encode(), "")
