"""Checks of volumes that every runtime must pass."""

from pistage.core.model import State
from pistage.core.plans.plan import Mount, Volume
from pistage.wire import Release, new_id
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.runtimes.contexts import with_contexts


async def check_that_used_volumes_must_exist(master: FakeMaster) -> None:
    work = with_contexts(task(script("true")), mounts=(Mount(kind="volume", source="data", target="/data"),))
    run_id, ends = new_id(), []
    for used in (("data",), ("data",), (), ("data",)):
        end = await master.run(work, run_id=run_id, volumes=(Volume(name="data"),), used_volumes=used)
        ends.append((end.result.state, end.missing_volume))
    await master.send(Release(run_id=run_id))
    assert ends == [(State.LOST, "data")] * 2 + [(State.SUCCEEDED, "")] * 2


async def check_that_new_volumes_are_seeded(master: FakeMaster) -> None:
    run_id, mount = new_id(), Mount(kind="volume", source="data", target="/usr/sbin")

    async def listing(then: str, *mounts: Mount) -> list[bytes]:
        work = task(script(f"cd /usr/sbin; stat -c '%N %a %s' *; {then}"), image="alpine:3")
        end = await master.run(with_contexts(work, mounts=mounts), run_id=run_id, volumes=(Volume(name="data"),))
        assert end.result.state is State.SUCCEEDED, (end.result, master.stderr(end.attempt_id))
        return master.stdout(end.attempt_id).splitlines()

    of_image = await listing("true")
    assert await listing('set -- *; rm "$1"', mount, Mount(kind="volume", source="data", target="/v")) == of_image
    assert await listing("true", mount) == of_image[1:]
    await master.send(Release(run_id=run_id))
