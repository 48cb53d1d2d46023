"""Limits an agent that used a join token ("invitation" in identifiers) to the name and labels that the token grants."""

from __future__ import annotations

import asyncio
import json
from typing import Final

from pistage.core.commands import NameAgent, versions
from pistage.core.model import AgentInfo
from pistage.core.values.nodes import shortened
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.state.queries import invitation_queries
from pistage.value import replace

#: Labels that need no grant because, like capacity, they only describe what a machine can run. `host` is not included,
#: because it identifies the machine.
FOUND_LABELS: Final = frozenset({"os", "arch", "runtime", "gpu", "gpu_vendor"})
_ID_END_CHARS: Final = 6  # how much of an agent's id is appended to a name that is taken
_NOTED_CHARS: Final = 500  # the longest list of labels in a note


class Grants:
    """Restricts the name and labels that an agent claims to those that its join token allows.

    Used on the leader.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._naming = asyncio.Lock()  # prevents two agents from taking the same free name

    async def described(self, claimed: AgentInfo, credential: str) -> AgentInfo:
        """Return the description to register for an agent, with its claimed name and labels limited to what its join
        token grants.

        `credential` is the digest by which the agent's stored credential is looked up. In the rows that are found, the
        column `once` is set if the agent takes only one task.

        Raises PistageError `forbidden` if the credential was revoked, or `gone` if it was for only one task.
        """
        async with self._replica.reader.single() as snapshot:
            grant = await invitation_queries.grant(snapshot, credential)
            if grant is None:
                known = await invitation_queries.credential(snapshot, credential)
                raise revoked_agent(is_once=known is not None and known["once"] is not None)
        name = grant["name"]
        if not name:  # this is the agent's first connection
            name = await self._named(claimed, credential, grant["granted_name"])
        detected = {key: value for key, value in claimed.labels.items() if key in FOUND_LABELS}
        is_ephemeral = claimed.is_ephemeral or grant["once"] is not None
        return replace(claimed, name=name, labels=detected | json.loads(grant["labels"]), is_ephemeral=is_ephemeral)

    async def _named(self, claimed: AgentInfo, credential: str, granted: str | None) -> str:
        """Choose and record an agent's name on its first connection.

        `granted` is the name that its join token specifies, if any. If the wanted name is taken, the end of the agent's
        id is appended. If that name is taken too, the id itself is the name.
        """
        wanted = granted or claimed.name
        async with self._naming:
            now = self._replica.now_ms()
            async with self._replica.reader.single() as snapshot:
                candidates = (wanted, f"{wanted}-{claimed.id[-_ID_END_CHARS:]}", claimed.id)
                for name in candidates:  # `name` ends as the first free candidate, or else as the last one
                    # A join token with a name reserves that name. This agent may take the name of its own token.
                    is_reserved = name != granted and await invitation_queries.is_name_reserved(snapshot, name, now)
                    if not name or is_reserved:
                        continue
                    if not await invitation_queries.is_name_of_other_agent(snapshot, name, claimed.id):
                        break
            if self._replica.command_version >= versions.SINCE[NameAgent]:
                await self._replica.propose(NameAgent(digest=credential, name=name))
        return name


def denied_labels_note(claimed: AgentInfo, granted: AgentInfo) -> str:
    """Return a note for users about the labels that an agent claimed but was not granted, or "" if there are none.

    The `host` label is ignored, because every agent claims it.
    """
    denied = [
        f"{key}={text}" for key, text in claimed.labels.items() if key != "host" and granted.labels.get(key) != text
    ]
    if not denied:
        return ""
    labels = shortened(", ".join(denied), _NOTED_CHARS)
    hint = "use a join token from `pistage agent token --label …`"
    return f"its join token does not grant the labels {labels}, so they are ignored; {hint}"


def revoked_agent(*, is_once: bool = False) -> PistageError:
    """Return the error for an agent whose credential was revoked. A one-task agent exits when it receives it."""
    if is_once:
        return PistageError(
            Code.GONE, "this single-task agent is retired", hint="start a new agent with a new join token"
        )
    return PistageError(
        Code.FORBIDDEN, "this agent was revoked", hint="rejoin with a new token from `pistage agent token`"
    )
