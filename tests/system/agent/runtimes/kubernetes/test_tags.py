"""Test of image pulls on Kubernetes after a tag has moved to a new image.

The node runs the new image, or its cached copy if the agent cannot reach the registry.
"""

import asyncio
import json

import pytest

from pistage import wire
from pistage.agent.capacity import architecture
from pistage.agent.runtimes.common.registry import tags
from pistage.core.attempt_events import Finished, ImageResolved
from pistage.core.plans.plan import Context
from pistage.core.runtimes import PullPolicy
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent
from tests.support.image_archives import CONFIG, LAYER, Pusher
from tests.support.kubernetes.agents import all_deleted, settings_in
from tests.support.kubernetes.cluster import Namespace
from tests.support.oci_images import Layer, a_layer_with_a_shell, entry
from tests.support.ports import free_port

pytestmark = pytest.mark.kubernetes


async def test_moved_tag_is_pulled_unless_the_registry_is_unreachable(
    master: FakeMaster,
    start_agent: StartAgent,
    stop_agent: StopAgent,
    restricted: Namespace,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def push(version: str) -> str:
        pusher, layers = (
            Pusher(f"{restricted.cluster.address}:5000"),
            [shell, Layer.of(entry("version", version.encode()), pack=bytes)],
        )
        about = {
            "os": "linux",
            "architecture": architecture(),
            "rootfs": {"type": "layers", "diff_ids": [one.diff_id for one in layers]},
        }
        blobs = [pusher.blob(repository, one.blob, LAYER) for one in layers]
        config = pusher.blob(repository, json.dumps(about).encode(), CONFIG)
        return str(pusher.manifest(repository, "dev", config=config, layers=blobs)["digest"])

    async def outcome(pull: PullPolicy | None = None) -> tuple[bytes, str, bool]:
        """Return the version that ran, the last digest that was reported, and whether the run got a note."""
        contexts = (Context(id="c1", image=f"registry.example.org/{repository}:dev", pull=pull),)
        end: Finished = await master.run(
            task(script("/bin/busybox cat /version"), contexts=contexts), records_images=True
        )
        assert end.result.exit_code == 0, (end.result.reason, master.stderr(end.attempt_id))
        digests = [one.digest for one in master.events if isinstance(one, ImageResolved)]
        return master.stdout(end.attempt_id), digests[-1], bool(end.notes)

    monkeypatch.setattr(tags, "_ANSWER_S", 60.0)
    repository, shell = wire.new_id().lower(), a_layer_with_a_shell(1)
    agent = await start_agent(**settings_in(restricted))
    for version in ("one", "two"):
        digest = await asyncio.to_thread(push, version)
        assert await outcome() == (version.encode(), digest, False)
    await all_deleted(restricted, agent.agent_id, "pods")
    await stop_agent(agent)

    unreachable = {"registry.example.org": f"http://127.0.0.1:{free_port()}"}
    agent = await start_agent(**settings_in(restricted, registry_mirrors=unreachable))
    newest = await asyncio.to_thread(push, "three")
    assert await outcome() == (b"two", digest, True)
    assert await outcome(PullPolicy.ALWAYS) == (b"three", newest, False)
    await all_deleted(restricted, agent.agent_id, "pods")
