"""Settings that steps inherit from their task and pipeline file, such as `env`, `timeout` and `resources`.

The innermost value wins, and variables and mounts are merged.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import combinations
from typing import Any

from pistage.core.definition.document.declaration import KeySpec, PlanField, read_keys
from pistage.core.definition.document.findings import DocumentReport
from pistage.core.definition.keys.table import KEYS
from pistage.core.definition.readers.agent_labels import RuntimeConstraint
from pistage.core.definition.readers.retries import RetrySetting
from pistage.core.plans.git import Checkout
from pistage.core.plans.plan import (
    RETRIED_DEFAULT,
    Attachment,
    Constraint,
    FailureClass,
    Mount,
    Resources,
    Service,
    Step,
    StepSecret,
    Task,
    Workspace,
)
from pistage.core.runtimes import PullPolicy
from pistage.core.values.nodes import MapNode, shortened
from pistage.core.values.structures import INSIDE
from pistage.value import Frozen, field, replace

#: A key "reaches in" if it can change what a step's commands do. This maps the plan field of each such key to the key's
#: name, for example `(Task, "has_docker")` to "docker".
_REACHING_IN = {key.sets: key.name for key in KEYS if key.sets is not None and key.reaches_in}


class SharedSettings(Frozen):
    """The inheritable settings of one file, task or step, such as `env` and `timeout`.

    Steps inherit these settings from their task and file. An absent key is None or empty.

    Settings that are copied unchanged into the plan are in `fields` (see `KeySpec.sets`). Settings that must first be
    merged or split each have their own attribute.
    """

    fields: Mapping[PlanField, Any] = field(default_factory=dict)
    env: Mapping[str, str] = field(default_factory=dict)
    secrets: Mapping[str, StepSecret] = field(default_factory=dict)  # keyed by environment variable
    timeout_s: float | None = None
    workspace: Workspace | None = None
    checkout: Checkout | None = None
    retry: RetrySetting | None = None
    cpus_milli: int | None = None
    memory_bytes: int | None = None
    gpus: int | None = None
    shm_bytes: int | None = None
    pull: PullPolicy | None = None
    constraints: tuple[Constraint | RuntimeConstraint, ...] | None = None
    mounts: tuple[Mount, ...] = ()
    networks: tuple[Attachment, ...] = ()
    services: tuple[Service, ...] = ()

    @property
    def tries(self) -> int | None:
        """Return how many times a failed step may be retried, or None if `retry` is not set."""
        return None if self.retry is None else self.retry.limit

    @property
    def retried(self) -> tuple[FailureClass, ...]:
        """Return the kinds of failure after which a step with these settings is retried: those from `retry`, or else
        the defaults.
        """
        return RETRIED_DEFAULT if self.retry is None else self.retry.in_place

    @property
    def resources(self) -> Resources:
        return Resources(cpus_milli=self.cpus_milli, memory_bytes=self.memory_bytes, gpus=self.gpus or 0)

    @property
    def reaches_in(self) -> bool:
        """Return whether any of these settings, such as `env` or `volumes`, could change what a step's commands do.

        Resources, timing and agent selection cannot.
        """
        return bool(self.key_that_reaches_in)

    @property
    def key_that_reaches_in(self) -> str:
        """Name the first of these settings that could change what a step's commands do, such as `env` or `volumes`, for
        use in a message.

        Return "" if there is none.
        """
        value_by_description = {
            "'env'": self.env,
            "'secrets'": self.secrets,
            "'volumes'": self.mounts,
            "'networks'": self.networks,
            "'services'": self.services,
            "'pull'": self.pull,
            **{f"'{name}'": True for sets, name in _REACHING_IN.items() if sets in self.fields},
            "a checkout (unless its group has 'checkout: false')": self.checkout,
            "a workspace ('workspace', 'artifacts', 'files', 'reports' or a plugin)": self.workspace,
        }
        return next((key for key, value in value_by_description.items() if value), "")

    def fields_of(self, kind: type[Task | Step]) -> dict[str, Any]:
        """Return the settings that are copied directly to a planned `Task` or `Step`, as constructor arguments.

        `kind` selects which of the two classes.
        """
        return {name: value for (owner, name), value in self.fields.items() if owner is kind}

    def without_step_fields(self, *names: str) -> SharedSettings:
        """Return a copy without the settings for these fields of `Step`."""
        dropped = {(Step, name) for name in names}
        return replace(self, fields={key: value for key, value in self.fields.items() if key not in dropped})

    def asked_by(self, action: str) -> SharedSettings:
        """Return a copy of the settings in which each secret is labeled as requested by `action`.

        A step can get a secret that is restricted to an action only if the request carries that action's label.
        """
        secrets = {name: replace(one, action=action) for name, one in self.secrets.items()}
        return replace(self, secrets=secrets) if secrets else self

    def with_variables(self, env: Mapping[str, str], secrets: Mapping[str, StepSecret]) -> SharedSettings:
        """Return a copy with additional variables and secrets, which replace those of the same name."""
        # Variables and secrets share one namespace, so a new secret also replaces a variable, and the reverse.
        kept_env = without(self.env, secrets)
        kept_secrets = without(self.secrets, env)
        return replace(self, env={**kept_env, **env}, secrets={**kept_secrets, **secrets})

    def over(self, far: SharedSettings) -> SharedSettings:
        """Merge these settings with `far`, the inherited settings of the enclosing task or file.

        Where both set the same thing, the value in `self` wins.
        """
        if far == _NONE:
            return self
        services = (*far.services, *_with_default_pull(self.services, far.pull))
        # Variables and secrets share one namespace, so an inner secret also hides an outer variable, and the reverse.
        inherited_env = without(far.env, self.secrets)
        inherited_secrets = without(far.secrets, {**self.env, **self.secrets})
        return SharedSettings(
            fields={**far.fields, **self.fields},
            env={**inherited_env, **self.env},
            secrets={**inherited_secrets, **self.secrets},
            timeout_s=_first(self.timeout_s, far.timeout_s),
            workspace=_first(self.workspace, far.workspace),
            checkout=_first(self.checkout, far.checkout),
            retry=_first(self.retry, far.retry),
            cpus_milli=_first(self.cpus_milli, far.cpus_milli),
            memory_bytes=_first(self.memory_bytes, far.memory_bytes),
            gpus=_first(self.gpus, far.gpus),
            shm_bytes=_first(self.shm_bytes, far.shm_bytes),
            pull=_first(self.pull, far.pull),
            constraints=_first(self.constraints, far.constraints),
            # Of two mounts with one target, or two networks or services with one name, the later (inner) one is kept.
            mounts=tuple({mount.target: mount for mount in (*far.mounts, *self.mounts)}.values()),
            networks=tuple({joined.network: joined for joined in (*far.networks, *self.networks)}.values()),
            services=tuple({service.name: service for service in services}.values()),
        )


_NONE = SharedSettings()


def without[T](variables: Mapping[str, T], nearer: Mapping[str, object]) -> dict[str, T]:
    """Return the inherited `variables` without the names that an inner level defines in `nearer`.

    For example, a step's `env` overrides its task's. A secret that is nested in a list or mapping has an entry of its
    own, such as `PLUGIN_LOGINS/0/1`. That entry is removed together with its variable `PLUGIN_LOGINS`.
    """
    return {name: value for name, value in variables.items() if name.partition(INSIDE)[0] not in nearer}


def _first[T](near: T | None, far: T | None) -> T | None:
    return far if near is None else near


def _with_default_pull(services: tuple[Service, ...], pull: PullPolicy | None) -> tuple[Service, ...]:
    return tuple(replace(service, pull=service.pull or pull) for service in services)


def read_settings(node: MapNode, report: DocumentReport, keys: Iterable[KeySpec]) -> SharedSettings:
    """Read the settings named in `keys` from a rendered mapping, ignoring other keys."""
    if not node.entries:
        return _NONE
    fields: dict[PlanField, Any] = {}  # the settings that are copied unchanged into the plan
    values: dict[str, Any] = {}  # all other settings, by key name; each is popped below
    for key, value in read_keys(report, node, keys):
        if key.sets is None:
            values[key.name] = value
        else:
            fields[key.sets] = value
    _check_set_once(values, node, report)
    cpus_milli, memory_bytes, gpus = values.pop("resources", (None, None, None))
    pull = values.pop("pull", None)
    settings = SharedSettings(
        fields=fields,
        env=values.pop("env", {}),
        secrets={**values.pop("secrets", {}), **values.pop("id_tokens", {}), **values.pop("provider_token", {})},
        timeout_s=values.pop("timeout", None),
        workspace=values.pop("workspace", None),
        retry=values.pop("retry", None),
        cpus_milli=cpus_milli,
        memory_bytes=memory_bytes,
        gpus=gpus,
        shm_bytes=values.pop("shm_size", None),
        pull=pull,
        constraints=values.pop("agent", None),
        mounts=values.pop("volumes", ()),
        networks=values.pop("networks", ()),
        services=_with_default_pull(values.pop("services", ()), pull),
    )
    assert not values, f"{list(values)} are read, and set nothing"
    return settings


def _check_set_once(values: Mapping[str, Any], node: MapNode, report: DocumentReport) -> None:
    """Report each variable that two keys of the same level set, such as `env` and `secrets`."""
    present = [key for key in ("env", "secrets", "id_tokens", "provider_token") if key in values]
    for first, second in combinations(present, 2):
        for name in values[first].keys() & values[second].keys():
            message = f"the variable '{shortened(name)}' is both in '{first}' and in '{second}'"
            report.error(node.entries[second], "set-twice", message, "remove one of them")
