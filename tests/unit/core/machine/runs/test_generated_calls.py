"""Generated calls give the results of a model, in any order and with lost attempts, cancellations and retries."""

from collections import Counter
from collections.abc import Callable
from random import Random

import pytest

from pistage.core.machine.runs import call_items, calls, states
from pistage.core.model import Result, State
from pistage.core.plans.plan import FailureClass
from tests.support import nightly
from tests.support.calls.cluster import CallCluster
from tests.support.calls.model import CallModel, ModelTask, documents_of, generated_tasks
from tests.support.core.machine.cluster import DONE, FAILED

LOST = Result(state=State.LOST, failure=FailureClass.LOST, reason="its agent is lost")


def check_max_parallel(active: list[str], tasks: list[ModelTask]) -> None:
    """Check that no matrix has more jobs or items with queued or running tasks than it allows."""
    parts = [name.partition("/") for name in active]
    counts = Counter(job.partition(":")[0] for job in {first for first, _, _ in parts})
    for task in tasks:
        assert counts[task.name] <= max(task.max_parallel, 1), active
        for job in {first for first, _, _ in parts if task.callee and first.partition(":")[0] == task.name}:
            check_max_parallel([rest for first, _, rest in parts if first == job], task.callee)


async def play(
    cluster: CallCluster, tasks: list[ModelTask], rng: Random, fails: Callable[[str], bool], *, cancels: bool = False
) -> dict[str, str | None]:
    results = {}
    while (active := cluster.named("queued", "running")) or await cluster.resolve():
        check_max_parallel(active, tasks)
        if cancels and rng.random() < 0.05:
            cluster.cancel(rng.choice(["", *cluster.named("pending"), *active]))
        elif not active or rng.random() < 0.2:
            await cluster.resolve()
        elif (name := rng.choice(active)) in cluster.named("queued"):
            assert name not in results, "a task ran twice"
            await cluster.start(name)
        elif rng.random() < 0.05:
            cluster.end(name, LOST)
        else:
            results[name] = cluster.end(name, FAILED if fails(name) else DONE)
    assert not cluster.named("pending")
    return results


async def check_seed(seed: int) -> None:
    def fails(name: str) -> bool:
        return not name.endswith("list") and Random(f"{seed} {name}").random() < 0.15

    rng, cancels = Random(seed), seed % 3 == 0
    documents = documents_of("Root", tasks := generated_tasks(rng))
    cluster = CallCluster(documents["Root"], documents)
    results, model = await play(cluster, tasks, rng, fails, cancels=cancels), CallModel(tasks, fails)
    if not cancels:
        assert (results, cluster.run()[0]) == (model.results, model.state)
    if cluster.named("failed", "lost", "cancelled"):
        kept = {name: results[name] for name in await cluster.retry() if name in results}
        again = await play(cluster, tasks, rng, lambda _: False)
        assert kept | again == CallModel(tasks, lambda _: False).results
        assert cluster.run(cluster.run_id)[0] == "succeeded"


@pytest.mark.parametrize("seed", range(nightly.seeds(20, 500)))
async def test_called_pipelines_run_as_they_would_alone(seed: int) -> None:
    await check_seed(seed)


@pytest.mark.parametrize(
    ("module", "name", "mutate"),
    [
        (calls, "next_items", lambda real: lambda tx, call, most: real(tx, call, 9)),
        (call_items, "copy_for_item", lambda real: lambda task, item, names, _: real(task, item, names, '{"n": "a"}')),
        (states, "_state_for_others", lambda real: lambda state, may_fail: real(state, may_fail and 1)),
        (states, "_end_members", lambda _: lambda *_: None),
    ],
)
async def test_the_model_finds_a_mutant(monkeypatch: pytest.MonkeyPatch, module, name: str, mutate) -> None:
    monkeypatch.setattr(module, name, mutate(getattr(module, name)))
    with pytest.raises(AssertionError):
        [await check_seed(seed) for seed in range(100)]
