"""Bodies of requests about masters, agents, queues and the sessions of browsers."""

from __future__ import annotations

from typing import Final

from pydantic import BaseModel, ConfigDict, Field, field_validator

from pistage.api_types.requests.common import Body, OneLine
from pistage.core import limits
from pistage.core.changes import Placing
from pistage.core.definition.document.units import is_label, is_label_value
from pistage.core.limits import PRIORITY_MAX

_DEADLINE_MAX_S = 30 * 24 * 3600  # longer than any task may take
_LABELS_MAX: Final = 100
#: A path of the console, percent-encoded. The second character is no slash: that would begin another host.
_TARGET: Final = r"(/([A-Za-z0-9_.~!$+&'()*,;=:@%?-][A-Za-z0-9_.~!$+&'()*,;=:@%?/-]*)?)?"


class MasterBody(BaseModel):
    """The master that a request is about."""

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    master: str = Field("", max_length=limits.NAME_CHARS_MAX)


class DrainBody(Body):
    """How long the agent's running work may continue."""

    deadline_s: float | None = Field(None, ge=0, le=_DEADLINE_MAX_S, allow_inf_nan=False)


class AgentProjectsBody(Body):
    """The projects whose tasks alone an agent takes; null shares it."""

    projects: list[str] | None = Field(min_length=1, max_length=limits.PROJECTS_MAX)


class InvitationBody(Body):
    """For how many agents an invitation is, for how long, and what it grants them."""

    agents: int = Field(1, ge=1, le=limits.INVITED_AGENTS_MAX)
    age_s: float = Field(limits.INVITATION_S, gt=0, le=limits.INVITATION_S_MAX)
    name: OneLine = Field("", max_length=limits.NAME_CHARS_MAX)
    labels: dict[str, str] = Field({}, max_length=_LABELS_MAX)
    projects: list[str] = Field([], max_length=limits.PROJECTS_MAX)

    @field_validator("labels")
    @classmethod
    def _can_be_asked_for(cls, labels: dict[str, str]) -> dict[str, str]:
        for key, value in labels.items():
            if not (is_label(key) and is_label_value(value)):
                raise ValueError(f"no task could ask for {f'{key}={value}'[:200]!r}; expected one such as zone=prod")
        return labels


class JoinBody(Body):
    """The secret of an invitation, and the digest of the agent's own."""

    invitation: str = Field(max_length=200, repr=False)
    agent_id: str = Field(max_length=100)
    digest: str = Field(pattern=r"^[0-9a-f]{64}$")


class QueueBody(Body):
    """The settings of a queue."""

    priority: int = Field(0, ge=0, le=PRIORITY_MAX)
    limit: int | None = Field(None, ge=1, le=limits.CONCURRENCY_MAX)
    placing: Placing = "spread"
    allows_untrusted: bool | None = None


class LoginBody(Body):
    """What a person shows to log in: a name and a password, the cluster's token, or the code of a link."""

    token: str | None = Field(None, max_length=limits.LOGIN_BODY_BYTES_MAX)
    code: str | None = Field(None, max_length=limits.NAME_CHARS_MAX)
    user: str | None = Field(None, max_length=limits.NAME_CHARS_MAX)
    password: str | None = Field(None, max_length=limits.LOGIN_BODY_BYTES_MAX, repr=False)


class LoginLinkBody(Body):
    """The page that a link opens."""

    path: str = Field("", max_length=limits.LOGIN_TARGET_CHARS_MAX, pattern=f"^{_TARGET}$")
