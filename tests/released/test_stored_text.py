"""Tests that strings which the state machine stores or hashes are the same as in earlier releases.

Otherwise, masters of different versions in one cluster would compute different states.
"""

import json
from pathlib import Path

import pytest

from tests.released.stored_text import reachable_text
from tests.support.paths import ROOT

RECORDS = sorted(Path(__file__).parent.glob("stored-text-*.json"))
#: The starts of recorded strings that are neither stored nor digested, and have been reworded or are known as hints.
NOT_STORED = (
    # The audited settings of an environment, which has gained settings that are empty in older clusters
    "rule.repositories rule.repository_ids",
    # The same for a repository
    "id owner forge_id spec.url",
    # Reasons of an offline restore, which no two masters compute
    ", and its volumes may be gone",
    "it was deploying in the state that was restored",
    # Hints
    " holds a step that fails",
    "an admin changes that",
    "name one that is",
    "once the run has ended",
    # Hints that were recorded because one statement assigned them together with a message
    "an admin can grant it with",
    "ask another member",
    "ask one of them",
    "log in: pistage login",
    "quote the key if it is meant as a string",
    'replace it with "',
    "write '\\\\' for each",
    # The warnings of a response about a weaker rule of an environment
    " may now approve",
    "deployments are no longer limited to ",
    "deployments no longer need approval by ",
    # Errors from constructing an invalid command or event, which is then never proposed
    "a fire has no plan",
    "a success has no class",
    "an attempt that was assigned",
    "nothing ends ",
    "outputs are an object",
    # The allow-list for untrusted runs: field names, and notes for maintainers
    "name body contexts",
    "name dialect tasks",
    "id name context script",
    "a stranger's run",
    "each stranger",
    "no trusted run relies",
    "strangers have",
)


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_stored_text_is_unchanged(record: Path) -> None:
    released = json.loads(record.read_text(encoding="ascii"))
    assert len(released) > 300
    changed = set(released) - set(reachable_text(ROOT))
    assert [text for text in sorted(changed) if not text.startswith(NOT_STORED)] == [], (
        "masters of earlier releases store this text"
    )
