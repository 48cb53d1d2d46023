"""Bodies of requests about masters, agents, queues and the sessions of browsers."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from pistage.api_types.requests.common import Body, OneLine
from pistage.core import limits
from pistage.core.changes import Placing
from pistage.core.definition.document.units import is_label, is_label_value
from pistage.core.limits import PRIORITY_MAX
from pistage.validation import AfterValidator
from pistage.value import Hidden, field

_DEADLINE_MAX_S = 30 * 24 * 3600  # longer than any task may take
_LABELS_MAX: Final = 100
#: A path of the console, percent-encoded. The second character is no slash: that would begin another host.
_TARGET: Final = r"(/([A-Za-z0-9_.~!$+&'()*,;=:@%?-][A-Za-z0-9_.~!$+&'()*,;=:@%?/-]*)?)?"


def _can_be_asked_for(labels: dict[str, str]) -> dict[str, str]:
    for key, value in labels.items():
        if not (is_label(key) and is_label_value(value)):
            raise ValueError(f"no task could ask for {f'{key}={value}'[:200]!r}; expected one such as zone=prod")
    return labels


class MasterBody(Body):
    """The master that a request is about."""

    master: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""


class DrainBody(Body):
    """How long the agent's running work may continue."""

    deadline_s: Annotated[float, Meta(ge=0, le=_DEADLINE_MAX_S)] | None = None


class AgentProjectsBody(Body):
    """The projects whose tasks alone an agent takes; null shares it."""

    projects: Annotated[list[str], Meta(min_length=1, max_length=limits.PROJECTS_MAX)] | None


class InvitationBody(Body):
    """For how many agents an invitation is, for how long, and what it grants them."""

    agents: Annotated[int, Meta(ge=1, le=limits.INVITED_AGENTS_MAX)] = 1
    age_s: Annotated[float, Meta(gt=0, le=limits.INVITATION_S_MAX)] = limits.INVITATION_S
    name: Annotated[OneLine, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    labels: Annotated[dict[str, str], Meta(max_length=_LABELS_MAX), AfterValidator(_can_be_asked_for)] = field(
        default_factory=dict
    )
    projects: Annotated[list[str], Meta(max_length=limits.PROJECTS_MAX)] = field(default_factory=list)
    is_once: bool = False


class JoinBody(Body):
    """The secret of an invitation, and the digest of the agent's own."""

    invitation: Hidden[Annotated[str, Meta(max_length=200)]]
    agent_id: Annotated[str, Meta(max_length=100)]
    digest: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}$")]


class QueueBody(Body):
    """The settings of a queue."""

    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] = 0
    limit: Annotated[int, Meta(ge=1, le=limits.CONCURRENCY_MAX)] | None = None
    placing: Placing = "spread"
    allows_untrusted: bool | None = None


class LoginBody(Body):
    """What a person shows to log in: a name and a password, the cluster's token, or the code of a link."""

    token: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)] | None] = None
    code: Hidden[Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None] = None
    user: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    password: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)] | None] = None


class LoginLinkBody(Body):
    """The page that a link opens."""

    path: Annotated[str, Meta(max_length=limits.LOGIN_TARGET_CHARS_MAX, pattern=f"^{_TARGET}$")] = ""
