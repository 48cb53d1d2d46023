"""Checks, for result reuse, whether a task would still get the same container images as an earlier result.

An agent resolves the image names as it would for the task. Any agent that could run the task can resolve a registry
tag, but only the agent that produced the result can check its local images.

`source` is the database row of the attempt that produced the earlier result. Its `images` column maps each image name
to a "pin": the registry digest or local image id that the name resolved to then. Its `info` column is the `AgentInfo`
of the attempt's agent, or None if that agent has been removed.

`change_for` is the whole check. It passes registry tags to `_change_of_tags`, and the other images to `change_since`.
In an agent's answer, `ids` maps names to their current pins. It lacks the images that the agent could not find, and is
None if the agent's runtime is unavailable.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from sqlite3 import Row
from typing import Final

from pistage import wire
from pistage.core import codec
from pistage.core.features import Feature
from pistage.core.model import AgentInfo
from pistage.core.plans.builds import built_digest
from pistage.core.plans.plan import Task
from pistage.core.plans.registries import digest_in, policies_of
from pistage.core.runtimes import PullPolicy
from pistage.master.agents.sessions import Sessions
from pistage.master.reuse.lookups import TagLookups
from pistage.value import replace
from pistage.wire.secrets import RegistryLogin

_ANSWER_S: Final = 5.0
_NOTE_CHARS_MAX: Final = 1_000
_POLL_S: Final = 0.02
#: How long after an election an agent may take to connect. In a single user's local cluster, the agent gets longer,
#: because it starts together with the master.
_CONNECT_S = 3.0
_OWN_CONNECT_S = 15.0


class ImageCheck:
    """Checks that a task's container images are unchanged, before an earlier result of the task is reused.

    Agents are asked for the current image ids, and their responses are cached for the lifetime of this object.

    An image that exists only on an agent cannot be checked while that agent is disconnected. The image is then assumed
    to be unchanged, except in a single user's local cluster (`is_personal`), where the task runs again.

    `lookups` chooses the agents and registry logins for resolving tags. Without it, every tag counts as changed.
    """

    def __init__(self, sessions: Sessions, *, is_personal: bool, lookups: TagLookups | None = None) -> None:
        self._sessions = sessions
        self._is_personal = is_personal
        self._lookups = lookups
        self._answers: dict[object, wire.ImageIds | None] = {}
        #: Notes from the last `change_for` call about tags that were assumed unchanged without checking their registry.
        self.notes: tuple[str, ...] = ()

    async def change_for(self, run: Row, task: Task, source: Row) -> str:
        """Return a description of how the task's images have, or may have, changed since the earlier attempt `source`.

        Returns "" if they are unchanged.
        """
        old_pins = json.loads(source["images"])
        self.notes = ()
        policies = {name: policy for name, policy in policies_of(task).items() if policy is not None}
        tags = {name: pin for name, pin in old_pins.items() if _must_resolve_tag(name, pin, policies.get(name))}
        if tags:
            change = await self._change_of_tags(run, task, source, tags, policies)
            if change:
                return change
        # The earlier agent checks the remaining images, except those that the run has built (`built_digest`).
        others = tuple(name for name in task.images if name not in tags and not built_digest(name))
        return await self.change_since(source, others, policies)

    async def change_since(
        self, source: Row, names: Sequence[str], policies: Mapping[str, PullPolicy] | None = None
    ) -> str:
        """Ask the agent that ran the earlier attempt `source` whether the images in `names` have changed.

        Returns a description of the change or possible change, or "" if there is none.
        """
        # In a personal cluster, even an absent agent is asked. The lack of an answer then prevents the reuse.
        if not names or not (await self._wait_for_agent(source) or self._is_personal):
            return ""  # there are no images, or they are assumed to be unchanged
        asked = wire.AskImages(question="", names=tuple(names), policies=policies or {})  # `_ask` sets the question id
        answer = await self._ask(source["agent_id"], asked)
        if answer is None or answer.ids is None:
            return "its agent has not reported whether the images have changed"
        if answer.runtime != source["runtime"]:
            return f"the runtime has changed from {source['runtime']} to {answer.runtime}"
        for name, old in json.loads(source["images"]).items():
            is_removed = name in names and name not in answer.ids
            # A name with a digest (`@sha256:…`) always means the same image. Any other may now mean a different one.
            if is_removed and "@" not in name:
                return f"the image {name} was removed from its agent, and may have changed"
            if name in answer.ids and answer.ids[name] != old:
                return f"the image {name} has changed"
        return ""

    async def _change_of_tags(
        self, run: Row, task: Task, source: Row, tags: Mapping[str, str], policies: Mapping[str, PullPolicy]
    ) -> str:
        """Have an agent look up image tags in their registries. Describe a change or possible change, or return "".

        `tags` maps each image name to the digest that it had in the earlier attempt.
        """
        unknown = f"no agent could resolve the tag of the image {min(tags)}, which may have changed"
        await self._wait_for_agent(source)  # even if it stays away, another agent can resolve the tags
        # If a task needs approval, its registry credentials are given only to an attempt that runs the approved code.
        # This lookup is not such an attempt, so it cannot have them.
        if self._lookups is None or (task.approval and any(task.credentials())):
            return unknown
        agents = [one for one in await self._lookups.load_agents(run, task) if self._sessions.takes_work(one.id)]
        if not agents:
            return unknown
        # Prefer the agent that produced the result, and then one with the same runtime. False sorts before True.
        agent = min(agents, key=lambda one: (one.id != source["agent_id"], source["runtime"] not in one.runtimes))
        # `names` is what to resolve. `tags` tells the agent to ask the registry even if it has no copy of the image.
        asked = wire.AskImages(question="", names=tuple(tags), policies=policies, tags=tuple(tags))
        answer = await self._ask(agent.id, asked, partial(self._lookups.hand_out, run, task, tags, agent))
        if answer is None or answer.ids is None:
            return unknown
        if agent.id == source["agent_id"] and answer.runtime != source["runtime"]:
            return f"the runtime has changed from {source['runtime']} to {answer.runtime}"
        changed = [name for name, pin in tags.items() if name in answer.ids and answer.ids[name] != pin]
        if changed:
            return f"the image {changed[0]} has changed"
        self.notes = tuple(
            f"{task.name}: image {name} may be outdated: its local copy was checked, because {why}"[:_NOTE_CHARS_MAX]
            for name, why in answer.problems.items()
            if name in tags
        )
        are_all_resolved = tags.keys() <= answer.ids.keys()
        return "" if are_all_resolved else unknown

    async def _wait_for_agent(self, source: Row) -> bool:
        """Return whether the agent of the earlier attempt is connected, and supports questions about images.

        Just after this master became the leader, this first waits a moment for the agent to connect.
        """
        if source["info"] is None or Feature.REUSE not in codec.from_json(AgentInfo, source["info"]).features:
            return False
        until = self._sessions.opened_at + (_OWN_CONNECT_S if self._is_personal else _CONNECT_S)
        while not self._sessions.takes_work(source["agent_id"]) and time.monotonic() < until:  # noqa: ASYNC110 - no event exists
            await asyncio.sleep(_POLL_S)
        # Do not require `takes_work` here. An agent that is connected but takes no work must not pass as absent, or its
        # images would be assumed unchanged. It is asked and does not respond, so the result is not reused.
        return self._sessions.is_connected(source["agent_id"])

    async def _ask(
        self,
        agent_id: str,
        asked: wire.AskImages,
        hand_out: Callable[[], Awaitable[Mapping[str, RegistryLogin]]] | None = None,
    ) -> wire.ImageIds | None:
        """Ask an agent for the ids of container images. Return None if it does not respond in time.

        The result is cached in this object, so an agent receives the same query only once. `hand_out` returns the
        registry logins to send with the query.
        """
        key = (agent_id, asked.names, asked.tags, frozenset(asked.policies.items()))
        if key not in self._answers:
            asked = replace(asked, question=wire.new_id(), logins=await hand_out() if hand_out else {})
            self._answers[key] = None
            with suppress(TimeoutError):
                async with asyncio.timeout(_ANSWER_S):
                    self._answers[key] = await self._sessions.ask(agent_id, asked)
        return self._answers[key]


def _must_resolve_tag(name: str, pin: str, policy: PullPolicy | None) -> bool:
    """Return whether the image `name` is a tag that may have moved in its registry since it resolved to `pin`."""
    if not digest_in(pin):  # the pin is a local image id, not a registry digest
        return False
    is_immutable = digest_in(name) or built_digest(name)
    return not is_immutable and policy in {None, PullPolicy.ALWAYS}
