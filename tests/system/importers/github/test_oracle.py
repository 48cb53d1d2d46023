"""Compares the jobs that run after `pistage import` with an oracle that is built on GitHub's own libraries."""

import json
import subprocess
from collections import Counter
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from random import Random

import pytest

from pistage.core.commands import RaiseVersion, versions
from pistage.core.plans.git import GitEvent
from pistage.importers.github import results as github_results
from tests.support.core.definition.commits import plan_at
from tests.support.core.machine.cluster import Cluster
from tests.support.importers import github_runs
from tests.support.importers.imports import all_converted, commit_of
from tests.support.suite.needs import require

pytestmark = [pytest.mark.expressions, pytest.mark.nightly("tests/unit/importers/github/test_flow.py")]
NAMES = ["/".join(path) for depth in (1, 2, 3) for path in product("abcdef", repeat=depth)]


def differences(seeds: range, seen: Counter[str]) -> Iterator[str]:
    """Yield each generated scenario in which other jobs run than on GitHub."""
    scenarios, results, cluster = [], [], Cluster()
    cluster.apply(RaiseVersion(command_version=versions.NEWEST))
    cluster.register()
    for seed in seeds:
        files = github_runs.generate_files(random := Random(seed))
        imported = all_converted(files["ci.yml"], files)
        remarks = "\n".join(f"{one.kind}: {one.message}" for file in imported for one in file.remarks)
        if "none of the jobs can run" in remarks or "at most 200 tokens" in remarks:
            continue
        assert "todo: " not in remarks, f"seed {seed}: {remarks}"
        seen.update(one for one in ("[always, ", "when: failure", "call: ", "can never run") if one in imported[0].text)
        for facts, github in github_runs.EVENTS:
            is_manual = facts.get("event") is GitEvent.MANUAL
            inputs = {"flag": random.random() < 0.5, "word": random.choice(["yes", "no"])} if is_manual else {}
            plan = plan_at(commit_of(imported, **facts), parameters=inputs)
            for share in (0, 0.3):
                failing = [name for name in NAMES if random.random() < share]
                outputs = {name: random.choice(["yes", ""]) for name in NAMES}
                context = github | {"repository": "shop/prices"}
                scenarios.append(
                    {"files": files, "github": context, "inputs": inputs, "failing": failing, "outputs": outputs}
                )
                results.append((seed, github_runs.run_plan(cluster, plan, failing, outputs)))
    words = [require("expressions"), Path(github_runs.__file__).with_name("github_oracle.mjs")]
    answers = subprocess.run(words, input=json.dumps(scenarios), stdout=subprocess.PIPE, text=True, check=True).stdout
    for scenario, (seed, ran), expected in zip(scenarios, results, json.loads(answers), strict=True):
        seen.update(scenarios=1, jobs=len(ran))
        if sorted(ran) != sorted(expected):
            failed = [name for name in expected if name in scenario["failing"]]
            yield f"seed {seed}, {scenario['github']}, {failed} fail: ran {sorted(ran)}, on GitHub {sorted(expected)}"


def test_the_same_jobs_run_as_on_github() -> None:
    seen = Counter[str]()
    assert list(differences(range(100), seen))[:5] == []
    assert len(seen) == 6 and seen["scenarios"] > 1_000 and seen["jobs"] > 2 * seen["scenarios"], seen


def test_oracle_detects_a_skip_that_is_inherited_despite_a_status_function(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(github_results, "has_status_function", lambda source: "always(" in source)
    assert any(differences(range(15), Counter()))
