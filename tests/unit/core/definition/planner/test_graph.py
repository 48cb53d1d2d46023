"""Tests of the task dependency graph (`needs`), and of the peak CPU and memory that a task's steps reserve.

Both are computed when a pipeline file is expanded into its plan. A layer is a set of tasks that can run in parallel.
"""

from pistage.core.definition.planner.graph import layers_of, upstream_of
from pistage.core.plans.plan import Resources, When
from tests.support.core.definition.documents import only_task, plan_of, refused


def test_each_layer_needs_only_earlier_layers() -> None:
    needs = {"d": ("b", "c"), "a": (), "b": ("a",), "c": (), "e": ("d",)}
    assert layers_of(needs) == [["a", "c"], ["b"], ["d"], ["e"]]


def test_upstream_is_transitive() -> None:
    needs: dict[str, tuple[str, ...]] = {"a": (), "b": ("a",), "c": ("b",), "d": ("c", "a"), "x": ()}
    assert upstream_of("d", needs) == {"a", "b", "c"}
    assert upstream_of("a", needs) == frozenset()


def test_needs_are_deduplicated_in_the_plan() -> None:
    plan = plan_of(
        "name: a\nuses:\n  one: [{image: i, run: x}]\n  two: {needs: one, steps: [{image: i, run: x}]}\n"
        "  three: {needs: [one, two, one], when: always, steps: [{image: i, run: x}]}\n"
    )
    assert [(task.needs, task.when) for task in plan.tasks] == [
        ((), When.SUCCESS),
        (("one",), When.SUCCESS),
        (("one", "two"), When.ALWAYS),
    ]


def test_task_inherits_the_needs_of_a_skipped_dependency() -> None:
    plan = plan_of(
        "name: a\nimage: i\nwith: {check: false}\nuses:\n  build: [{run: x}]\n  docs: [{run: x}]\n"
        "  lint: {needs: build, when: '{{ .check }}', steps: [{run: x}]}\n"
        "  audit: {needs: [lint, docs], when: '{{ .check }}', steps: [{run: x}]}\n"
        "  deploy: {needs: audit, steps: [{run: x}]}\n"
    )
    assert plan.task_of("deploy").needs == ("audit", "docs", "build")
    assert plan.task_of("lint").needs == ("build",)


def test_a_long_chain_of_needs_is_accepted_without_deep_recursion() -> None:
    groups = "  g0: [{image: i, run: x}]\n" + "".join(
        f"  g{n}: {{needs: g{n - 1}, steps: [{{image: i, run: x}}]}}\n" for n in range(1, 1500)
    )
    assert len(plan_of(f"name: a\nuses:\n{groups}").tasks) == 1500


def test_a_cycle_deep_in_the_graph_is_reported_with_its_names() -> None:
    text = (
        "name: a\nuses:\n  a: {needs: b, steps: [{image: i, run: x}]}\n  b: {needs: c, steps: [{image: i, run: x}]}\n"
        "  c: {needs: [d, b], steps: [{image: i, run: x}]}\n  d: [{image: i, run: x}]\n"
    )
    (finding,) = refused(text)
    assert finding["message"] == "tasks have a circular dependency: b -> c -> b"
    assert (finding["line"], finding["path"]) == (4, "uses.b.needs")


def reservation(*steps: str, actions: dict[str, str] | None = None) -> Resources:
    return only_task("name: a\nuses:\n  main:\n" + "".join(f"    - {step}\n" for step in steps), actions).resources


BIG = "{image: i, run: x, resources: {cpus: 2, memory: 1g}}"
SMALL = "{image: i, run: x, resources: {cpus: 1, memory: 2g, gpus: 1}}"


def test_without_requested_resources_nothing_is_reserved() -> None:
    assert reservation("{image: i, run: x}") == Resources()


def test_a_sequence_reserves_the_peak_of_each_resource() -> None:
    assert reservation(BIG, SMALL) == Resources(cpus_milli=2000, memory_bytes=2 * 2**30, gpus=1)


def test_container_shared_by_several_steps_is_reserved_once() -> None:
    assert reservation(BIG, "run: y", "run: z") == Resources(cpus_milli=2000, memory_bytes=2**30)


def test_an_async_step_adds_to_the_reservation_of_later_steps() -> None:
    asynchronous = BIG.replace("run: x", "run: x, async: true")
    assert reservation(SMALL, asynchronous, SMALL).cpus_milli == 3000
    assert reservation(asynchronous, asynchronous, SMALL).cpus_milli == 5000


PAIR = "name: Pair\nuses:\n  one: [" + BIG + "]\n  two: [" + BIG + ", " + SMALL + "]\n"


def test_reservations_of_parallel_branches_add_up() -> None:
    assert reservation("dep: Pair", actions={"Pair": PAIR}) == Resources(
        cpus_milli=4000, memory_bytes=3 * 2**30, gpus=1
    )


def test_reused_container_stays_reserved_between_its_steps() -> None:
    two = "name: Two\nuses:\n  main: [" + BIG + "]\n  side: [" + BIG + "]\n"
    held = reservation("dep: Two", "{run: again, from: main}", SMALL, actions={"Two": two})
    assert held.cpus_milli == 4000
