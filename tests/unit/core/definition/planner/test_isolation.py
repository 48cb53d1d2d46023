"""Tests of deciding whether an action (a reusable pipeline) is isolated from the pipeline that calls it.

An action can use the secrets that are restricted to it only if it shares nothing, such as a container or a volume, with
its caller.
"""

from tests.support.cases import each
from tests.support.core.definition.documents import plan_of

KEY = "secrets: {KEY: key}"
ACTIONS = {
    "Release": f"name: Release\nimage: tools\nrun: x\n{KEY}\n",
    "Handing": f"name: Handing\nimage: tools\nrun: echo 1 >$PISTAGE_ENV/A\n{KEY}\n",
    "Bare": f"name: Bare\nrun: x\n{KEY}\n",
    "Stored": f"name: Stored\nimage: tools\nvolumes: ['data:/data']\nrun: x\n{KEY}\n",
    "Joined": f"name: Joined\nimage: tools\nnetworks: [net]\nrun: x\n{KEY}\n",
    "Cached": f"name: Cached\nimage: tools\nrun: x\ncache: {{paths: [tools], key: k}}\n{KEY}\n",
    "Nested": f"name: Nested\nimage: tools\n{KEY}\nuses: {{main: [{{run: x}}, {{dep: Helper}}, {{run: x}}]}}\n",
    "Helper": "name: Helper\nrun: x\n",
    "Status": f"name: Status\n{KEY}\nuses: {{main: [{{dep: Between}}]}}\n",
    "Between": "name: Between\nuses: {main: [{dep: Tool}]}\n",
    "Tool": "name: Tool\nimage: tools\nrun: x\n",
    "Helped": f"name: Helped\n{KEY}\nuses: {{main: [{{dep: Helper}}, {{dep: Tool}}]}}\n",
    "Halved": f"name: Halved\n{KEY}\nuses: {{main: [{{dep: Tool}}], other: [{{run: x}}]}}\n",
    "Wrapper": "name: Wrapper\nuses: {main: [{dep: Release}, {run: look}]}\n",
}
MINE = "{image: mine, run: x}"


def verdicts(uses: str, top: str = "") -> set[tuple[str, str]]:
    plan = plan_of(f"name: Mine\n{top}\nuses: {{{uses}}}\n", ACTIONS)
    return {(one.action, one.shared) for task in plan.tasks for step in task.steps() for one in step.secrets}


@each(
    ("uses", "top", "action"),
    [
        ("a: [{dep: Release}]", "image: mine", "Release"),
        ("a: [{dep: Release}]", "image: tools", "Release"),
        ("a: [{dep: Status}]", "image: mine", "Status"),
        (f"a: [{MINE}, {{dep: Release}}, {MINE}]", "", "Release"),
        (f"a: [{{dep: Release, async: true}}, {MINE}]", "", "Release"),
        ("a: {matrix: {zone: [eu, us]}, steps: [{dep: Release}]}", "", "Release"),
        ("a: [{dep: Nested}]", "", "Nested"),
        ("a: [{dep: Handing}], b: {image: mine, run: 'echo /tmp >$PISTAGE_ENV/PATH'}", "", "Handing"),
        ("a: [{dep: Stored}], b: [{dep: Stored}]", "", "Stored"),
        ("a: [{dep: Stored}], b: {image: mine, volumes: ['other:/data'], run: x}", "", "Stored"),
        ("a: [{dep: Cached}], b: {image: mine, run: x, cache: {paths: [tools], key: k}}", "", "Cached"),
    ],
)
def test_action_stays_isolated_if_its_caller_has_unrelated_steps(uses: str, top: str, action: str) -> None:
    assert verdicts(uses, top) == {(action, "")}


@each(
    ("uses", "top", "shared"),
    [
        ("a: [{dep: Release}, {run: look}]", "", "shares its container"),
        ("a: [{dep: Release, async: true}, {run: look}]", "", "shares its container"),
        ("a: [{dep: Release}, {dep: Helper}]", "", "shares its container"),
        ("a: [{dep: Nested}, {dep: Helper}]", "", "shares its container"),
        ("a: [{dep: Wrapper}]", "", "shares its container"),
        (f"a: [{MINE}, {{dep: Bare}}]", "", "shares its container"),
        (
            "a: [{image: mine, run: 'echo /tmp >$PISTAGE_ENV/PATH'}, {dep: Release}]",
            "",
            "shares the variables",
        ),
        ("a: [{dep: Bare}]", "image: mine", "gets an image"),
        ("a: [{dep: Helped}]", "image: mine", "gets an image"),
        ("a: [{dep: Halved}]", "image: mine", "gets an image"),
        ("a: [{dep: Status, image: mine}]", "", "gets an image"),
        ("a: [{dep: Release}]", "env: {PATH: /mine}", "gets 'env'"),
        ("a: {artifacts: {all: .}, steps: [{dep: Release}]}", "", "gets a workspace"),
        ("a: [{dep: Release}, {image: mine, run: x, services: {vault: {image: mine}}}]", "", "shares the services"),
        ("a: [{dep: Stored}], b: {image: mine, volumes: ['data:/in:ro'], run: x}", "", "shares the volume 'data'"),
        ("a: [{dep: Stored}]", "volumes: [{name: data, external: true}]", "shares the volume 'data'"),
        ("a: [{dep: Joined}], b: {image: mine, networks: [net], run: x}", "", "shares the network 'net'"),
        ("a: [{dep: Cached}, {image: mine, run: x, cache: {paths: [tools], key: k}}]", "", "shares the caches"),
    ],
)
def test_action_that_shares_state_with_its_caller_is_reported_as_not_isolated(uses: str, top: str, shared: str) -> None:
    [(action, said)] = verdicts(uses, top)
    assert action == "" and shared in said


def test_action_is_not_isolated_if_it_shares_a_volume_with_a_customized_call() -> None:
    found = verdicts("a: [{dep: Stored}], b: [{dep: Stored, env: {PATH: /mine}}]")
    assert {said for _, said in found} == {
        "Stored shares the volume 'data' with its caller",
        "Stored gets 'env' from its caller",
    }
    assert ("Release", "") in verdicts("a: [{dep: Release}], b: [{dep: Release, env: {PATH: /mine}}]")
