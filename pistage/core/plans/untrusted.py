"""The allowlist for untrusted runs: which plan fields an external contributor may set, and what they may refer to."""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import Final

from pistage.core.plans.plan import Context, Plan, Service, Step, Task
from pistage.core.plans.variants import and_variants
from pistage.value import default_of, replace

_DEFAULT_QUEUE: Final = "default"
#: Fields that affect nothing outside their own run. A field that is in neither this table nor `GUARDED` is forbidden,
#: and an untrusted run that sets it is rejected.
OWN: Final = {
    Plan: """name dialect tasks start_node refusal git caption scheduled only warnings must_run_steps parameters
        run_timeout_s errors withheld""",
    Task: """name body contexts needs when skip_reason services parameters resources retry timeout_s queue_timeout_s
        cleanup_s on_partition gang shares_workspace outputs late matrix may_fail artifacts files reports approval
        names_env names_mask_or_summary refusal unchanged_since unchanged_jobs hold_s
        call called_by is_template item keeps_cached_tools gates retried_once_begun""",
    Context: "id language auth resources shm_bytes",
    Service: "name command env auth health ports user links cpus_milli memory_bytes shm_bytes",
    Step: """id name context script program entrypoint command env parameters shares_parameters workdir user
        timeout_s when skip_reason is_async retries retried reentry failed action may_fail is_plugin shell compat
        has_pipefail""",
}
#: Fields that an untrusted run may set although they refer to a resource of the project or the cluster. The code uses
#: only the field names. Each text is a note for maintainers on what protects the resource: "`confined`" is the function
#: below, and "`allow_untrusted` of agents" means that each agent's setting of that name decides. The "rule" of a secret
#: or a registry login says which runs may use it. An action is "open" if it allows untrusted runs. What a run "leaves"
#: is what it stores for later runs, such as a reusable result, or the durations and the division of a `split`'s files.
GUARDED: Final = {
    Plan: {
        "queue": "`confined`",
        "notify": "`confined`",
        "has_private_files": "the planner sets it, and it only hides text",
        "pins": "the planner finds only actions that are open",
        "priority": "an untrusted run starts with priority 0",
        "concurrency": "each external contributor has separate groups",
        "fingerprints": "no trusted run relies on an untrusted result",
        "volumes": "external ones are read-only",
        "networks": "`allow_untrusted` of agents",
    },
    Task: {
        "constraints": "`allow_untrusted` of agents",
        "variants": "each is checked like a task",
        "concurrency": "each external contributor has separate groups",
        "checkout": "untrusted runs use separate mirrors",
        "reuse": "an untrusted run leaves no result, and removes none",
        "wait": "the leader fails an untrusted task that waits for runs",
        "split": "an untrusted run leaves no durations and no partition",
        "renews_layers": "an untrusted run replaces only the layers and tools of its own contributor",
        "has_docker": "`allow_untrusted_docker` of agents",
        "deploys": "the leader refuses every deployment of an untrusted run",
        "checks_tags": "only a deployment has it, which the leader refuses",
        "is_retirement": "a retirement is a deployment, which the leader refuses",
    },
    Context: {
        "pull": "`allow_untrusted` of agents",
        "image": "the rule of the registry's login",
        "mounts": "what outlasts the run is read-only",
        "networks": "`allow_untrusted` of agents",
    },
    Service: {
        "pull": "`allow_untrusted` of agents",
        "image": "the rule of the registry's login",
        "mounts": "what outlasts the run is read-only",
        "secrets": "the rule of each secret",
    },
    Step: {
        "secrets": "the rule of each secret",
        "cache": "each external contributor has separate caches",
        "tools": "only the agent names channels, and each external contributor has separate caches",
        "publish": "agents refuse it",
        "build": "`allow_untrusted_build` of agents, and separate layer caches",
    },
}
_ALLOWED: Final = {kind: {*names.split(), *GUARDED[kind]} for kind, names in OWN.items()}


def confined(plan: Plan, *, receivers: Container[str], is_queue_open: bool) -> tuple[Plan, tuple[str, ...]]:
    """Restrict a plan to what an untrusted run may use. Return the plan, and notes on what was removed.

    `receivers` holds the notification channels that allow untrusted runs. The notes do not reveal whether a forbidden
    channel or queue exists.
    """
    notify = tuple(one for one in plan.notify if one.to in receivers)
    queue = plan.queue if is_queue_open else _DEFAULT_QUEUE
    notes = []
    if notify != plan.notify:
        notes.append("an untrusted run notifies only receivers that were added with --untrusted, and no URL")
    if queue != plan.queue:
        notes.append(f"an untrusted run uses the queue {queue} until `pistage queue set {plan.queue} --untrusted`")
    plan = replace(plan, notify=notify, queue=queue)
    if forbidden := next(_forbidden_fields(plan), None):
        plan = plan.refused(f"an untrusted run may not set {forbidden}")
    return plan, tuple(notes)


def _forbidden_fields(plan: Plan) -> Iterator[str]:
    """Yield the name of each field, anywhere in the plan, that is not allowed and differs from its default."""
    parts: list[Plan | Task | Context | Service | Step] = [plan]
    for task in and_variants(plan.tasks):
        parts += [task, *task.containers, *task.steps()]
    for part in parts:
        for name in part.__struct_fields__:
            if name not in _ALLOWED[type(part)] and getattr(part, name) != default_of(type(part), name):
                yield name
