"""Tests that a pod pins an image tag to its current registry digest and uses the right pull policy."""

from pathlib import Path

import pytest

from pistage.agent.runtimes.common.registry import tags
from pistage.core.attempt_events import StepStarted
from pistage.core.plans.plan import Context
from pistage.core.runtimes import PullPolicy
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.agent.runtimes.moving_tags import a_moving_tag
from tests.support.kubernetes.agents import template_file
from tests.support.kubernetes.simulation import a_simulated_cluster


@pytest.mark.parametrize(
    ("pull", "of_template", "policy", "expected"),
    [
        (None, None, "IfNotPresent", [None, "one", "two", "two"]),
        (PullPolicy.ALWAYS, "IfNotPresent", "Always", [None, "one", "two", None]),
        (PullPolicy.MISSING, None, "IfNotPresent", [None] * 4),
        (PullPolicy.NEVER, None, "Never", [None] * 4),
        (PullPolicy.NEVER, "Always", "Always", [None] * 4),
        (PullPolicy.ALWAYS, "Never", "Never", [None] * 4),
    ],
)
@pytest.mark.busybox
async def test_pods_use_the_current_digest_of_a_moving_tag(
    master: FakeMaster,
    start_agent: StartAgent,
    stop_agent: StopAgent,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    *,
    pull: PullPolicy | None,
    of_template: str | None,
    policy: str,
    expected: list[str | None],
) -> None:
    async def image_of_next_pod() -> str:
        assign = await master.assign(task(script("work"), contexts=(Context(id="c1", image=tag.name, pull=pull),)))
        await master.until(
            lambda: any(isinstance(one, StepStarted) and one.attempt_id == assign.attempt_id for one in master.events)
        )
        (container,) = cluster.pods[f"pistage-{assign.attempt_id.lower()}"]["spec"]["containers"]
        assert container["imagePullPolicy"] == policy
        started.append(assign)
        return str(container["image"]).removeprefix(tag.name).removeprefix("@")

    monkeypatch.setattr(tags, "_ANSWER_S", 60.0)
    template = template_file(
        tmp_path, {"containers": [{"name": "step", "imagePullPolicy": of_template}]} if of_template else {}
    )
    started, versions = [], {}
    async with a_simulated_cluster(tmp_path / "kubeconfig") as cluster, a_moving_tag() as tag:
        agent = await start_agent(
            runtime="kubernetes", kubeconfig=tmp_path / "kubeconfig", kubernetes_template=template
        )
        digests = [await image_of_next_pod()]
        for version in ("one", "two"):
            versions[tag.push(version)] = version
            digests.append(await image_of_next_pod())
        tag.fail(429)
        digests.append(await image_of_next_pod())
        await cluster.finish()
        noted = [bool((await master.finished(one)).notes) for one in started]
        await stop_agent(agent)
    assert [versions[digest] if digest else None for digest in digests] == expected
    assert (noted, tag.lookups > 0) == ([pull is None, False, False, pull is None], any(expected))
