"""Adapts pods to Kubernetes admission control: LimitRanges, assigned user ids and image pull secrets.

Admission control only fills in fields that a pod omits. The agent learns those values from a dry run of a pod that
omits the fields.

A `KubernetesError` with `is_passing` is temporary. It says nothing about the rules, so it is always re-raised.
"""

from __future__ import annotations

import asyncio
import copy
import json
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from http import HTTPStatus
from typing import Final

from pistage.agent.runtimes.kubernetes import specs
from pistage.agent.runtimes.kubernetes.api.client import KubernetesApi, Manifest
from pistage.agent.runtimes.kubernetes.api.errors import KubernetesError, KubernetesGoneError
from pistage.agent.runtimes.kubernetes.api.pod_states import security_of
from pistage.agent.runtimes.kubernetes.limit_ranges import range_in
from pistage.config.services import AgentConfig
from pistage.value import Frozen, field, replace
from pistage.wire import Assign

_RULES_TTL_S: Final = 30.0


class _NamespaceRules(Frozen):
    """The requirements that admission control imposes on pods in a Kubernetes namespace.

    `ranges` holds the namespace's LimitRanges, or None if the agent may not list them. The agent also tries a dry run
    of a pod without user and group ids. `refusal` is the error from that dry run, if any.
    """

    ranges: Sequence[Manifest] | None
    assigned: dict[str, int] = field(default_factory=dict)  # security context field -> assigned id
    refusal: str = ""


class PodAdmission:
    """Creates pods that satisfy the namespace's admission rules.

    The rules are cached per pod template, for a short time or until a pod is rejected.
    """

    def __init__(self, api: KubernetesApi, settings: AgentConfig) -> None:
        self._api = api
        self._settings = settings
        self._cache = _RulesCache()

    async def create(
        self,
        assign: Assign,
        template: Manifest,
        owner: specs.ObjectOwner,
        *,
        logins: Sequence[str] = (),
        is_dry: bool = False,
    ) -> Manifest | None:
        """Create an attempt's pod, adapted to the namespace's admission rules. Return it, or None if it already exists.

        `logins` are the names of the Secrets with which to pull its images. With `is_dry`, the request is only a dry
        run.
        """
        secrets = [{"name": name} for name in logins]
        fetch_rules = partial(self._fetch_rules, assign, template, owner, secrets)
        rules = await self._cache.get_or_fetch(template, fetch_rules)
        has_refetched = False
        while True:
            pod = self._build_pod(assign, template, owner, rules)
            try:
                if secrets:
                    pod["spec"]["imagePullSecrets"] = await self._other_pull_secrets(pod) + secrets
                created = await self._api.create("pods", pod, is_dry=is_dry)
            except KubernetesError as error:
                if error.is_passing:
                    raise
                # The rules may be outdated. Fetch them again, once, and retry if they have changed.
                if not has_refetched and (current_rules := await fetch_rules()) != rules:
                    rules = current_rules
                    has_refetched = True
                    self.forget()
                    continue
                raise _with_hints(error, rules, has_engine=assign.task.needs_engine) from None
            else:
                # The dry run without ids was rejected, but this pod with ids was accepted. The rejection therefore
                # comes from the namespace, not from this task, and the rules can be cached after all.
                if rules.refusal:
                    self._cache.put(template, rules)
                return created

    def forget(self) -> None:
        """Discard the namespace's cached admission rules, so that the rules are fetched again for the next pod."""
        self._cache.clear()

    async def _other_pull_secrets(self, pod: Manifest) -> list[Manifest]:
        """Return the image pull secrets that Kubernetes would add to `pod`, as found by a dry run.

        Kubernetes adds the service account's pull secrets only to a pod that lists none. A pod with pull secrets of its
        own must therefore list the returned secrets too.
        """
        try:
            pod = await self._api.create("pods", pod, is_dry=True) or pod
        except KubernetesError as error:  # an image verification policy may reject the pod without the credentials
            if error.is_passing:
                raise
        return pod["spec"].get("imagePullSecrets") or []

    async def _fetch_rules(
        self, assign: Assign, template: Manifest, owner: specs.ObjectOwner, secrets: list[Manifest]
    ) -> _NamespaceRules:
        """Fetch the namespace's LimitRanges, and find out by a dry run which user and group ids it assigns.

        The dry run is skipped if the agent's settings choose the user.
        """
        try:
            rules = _NamespaceRules(ranges=await self._api.listed("limitranges"))
        except KubernetesError as error:
            if error.status != HTTPStatus.FORBIDDEN:
                raise
            rules = _NamespaceRules(ranges=None)
        if "kubernetes_user" in self._settings.model_fields_set:
            return rules
        pod = self._pod_without_ids(assign, template, owner, rules)
        if secrets:
            pod["spec"]["imagePullSecrets"] = await self._other_pull_secrets(pod) + secrets
        try:
            admitted = await self._api.create("pods", pod, is_dry=True) or pod
        except KubernetesError as error:
            if error.is_passing:
                raise
            return replace(rules, refusal=error.message)
        first_container = pod["spec"]["containers"][0]["name"]
        sent = security_of(pod, first_container)
        received = security_of(admitted, first_container)
        added = received.keys() - sent.keys()
        return replace(rules, assigned={name: received[name] for name in specs.IDS if name in added})

    def _pod_without_ids(
        self, assign: Assign, template: Manifest, owner: specs.ObjectOwner, rules: _NamespaceRules
    ) -> Manifest:
        """Return the attempt's pod without user and group ids, so that a dry run shows which ids admission assigns."""
        # The agent omits its default for each id that the namespace assigns, so pretend that it assigns all of them.
        # The zeros are only placeholders.
        all_assigned = replace(rules, assigned=dict.fromkeys(specs.IDS, 0))
        pod = copy.deepcopy(self._build_pod(assign, template, owner, all_assigned))
        for container in pod["spec"]["containers"]:
            for name in specs.IDS:
                container["securityContext"].pop(name, None)
        return pod

    def _build_pod(
        self, assign: Assign, template: Manifest, owner: specs.ObjectOwner, rules: _NamespaceRules
    ) -> Manifest:
        """Return the attempt's pod, with its containers' CPU and memory raised to the LimitRanges' minimums."""
        pod = specs.pod_of(assign, self._settings, template, owner, assigned=rules.assigned)
        (template_container,) = template.get("spec", {}).get("containers") or [{}]
        template_resources = template_container.get("resources") or {}
        template_requests = template_resources.get("requests") or {}
        reserved = assign.task.resources
        sizes = [one["resources"] for one in pod["spec"]["containers"]]
        for name, amount in (("cpu", reserved.cpus_milli), ("memory", reserved.memory_bytes)):
            is_reserved = bool(amount) or name in template_requests  # the task or the template chose the request
            range_in(rules.ranges or (), name).fit(sizes, is_reserved=is_reserved)  # changes `pod` in place
        return pod


class _CacheEntry(Frozen):
    rules: _NamespaceRules
    expires_at: float  # on the event loop's clock


class _RulesCache:
    """Caches the namespace's rules for each pod template, and lets only one caller at a time fetch them."""

    def __init__(self) -> None:
        self._entries: dict[str, _CacheEntry] = {}  # by the template as JSON
        self._lock = asyncio.Lock()
        self._last_outage: KubernetesGoneError | None = None  # the last failure to reach the API server

    async def get_or_fetch(
        self, template: Manifest, fetch_rules: Callable[[], Awaitable[_NamespaceRules]]
    ) -> _NamespaceRules:
        key = json.dumps(template)
        outage_before_waiting = self._last_outage
        async with self._lock:
            # If another caller failed to reach the server while this one waited for the lock, fail at once. Otherwise
            # all waiting callers would run into the same timeout, one after another.
            if self._last_outage is not outage_before_waiting:
                raise KubernetesGoneError(str(self._last_outage))
            self._drop_expired()
            if key in self._entries:
                return self._entries[key].rules
            try:
                rules = await fetch_rules()
            except KubernetesGoneError as outage:
                self._last_outage = outage
                raise
            if not rules.refusal:  # a rejection may be specific to this task, so it is not cached
                self.put(template, rules)
            return rules

    def put(self, template: Manifest, rules: _NamespaceRules) -> None:
        """Cache the rules, unless the template already has an entry."""
        entry = _CacheEntry(rules=rules, expires_at=asyncio.get_running_loop().time() + _RULES_TTL_S)
        self._entries.setdefault(json.dumps(template), entry)

    def clear(self) -> None:
        self._entries.clear()

    def _drop_expired(self) -> None:
        clock = asyncio.get_running_loop().time
        self._entries = {key: entry for key, entry in self._entries.items() if entry.expires_at > clock()}


def _with_hints(error: KubernetesError, rules: _NamespaceRules, *, has_engine: bool) -> KubernetesError:
    """Return the rejection of a pod with hints about its likely cause."""
    message = error.message
    # If the dry run without ids was rejected, the agent fell back to the setting `kubernetes_user`. That first
    # rejection may be the real cause, so show it too.
    if rules.refusal and rules.refusal not in message:
        message += f"; and without a user id: {rules.refusal}"
    if " per Container " in message or " per Pod " in message:  # the wording of a LimitRange violation
        message += (
            "; let the agent's Role list limitranges, so that it can adjust pods to them"
            if rules.ranges is None
            else "; set `resources` in the task or in kubernetes_template within the namespace's LimitRange"
        )
    if has_engine and "privileged" in message.lower():
        message += f"; {specs.ALLOW_ENGINES}"
    return KubernetesError(error.status, message, error.reason)
