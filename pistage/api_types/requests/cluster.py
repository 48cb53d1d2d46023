"""Request bodies for masters, agents, join tokens, queues and browser sessions."""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from pistage.api_types.requests.common import Body, OneLine
from pistage.core import limits
from pistage.core.changes import PlacementStrategy
from pistage.core.definition.document.units import is_label, is_label_value
from pistage.core.limits import PRIORITY_MAX
from pistage.validation import AfterValidator
from pistage.value import Hidden, field

_DEADLINE_MAX_S = 30 * 24 * 3600  # longer than any task may take
_LABELS_MAX: Final = 100
#: A percent-encoded path in the console. The second character must not be a slash, because `//` would name another
#: host.
_TARGET: Final = r"(/([A-Za-z0-9_.~!$+&'()*,;=:@%?-][A-Za-z0-9_.~!$+&'()*,;=:@%?/-]*)?)?"


def _valid_labels(labels: dict[str, str]) -> dict[str, str]:
    for key, value in labels.items():
        if not (is_label(key) and is_label_value(value)):
            raise ValueError(f"invalid label {f'{key}={value}'[:200]!r}; expected a label such as zone=prod")
    return labels


AgentLabels = Annotated[dict[str, str], Meta(max_length=_LABELS_MAX), AfterValidator(_valid_labels)]


class MasterBody(Body):
    """The master that a cluster operation applies to."""

    master: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] = ""


class DrainBody(Body):
    """The deadline for draining an agent: how many seconds its running tasks may continue."""

    deadline_s: Annotated[float, Meta(ge=0, le=_DEADLINE_MAX_S)] | None = None


class AgentProjectsBody(Body):
    """The projects to dedicate an agent to. Null makes it a shared agent."""

    projects: Annotated[list[str], Meta(min_length=1, max_length=limits.PROJECTS_MAX)] | None


class InvitationBody(Body):
    """The settings of a new join token: how many agents may use it, its lifetime, and the name, labels and projects
    that they get.
    """

    agents: Annotated[int, Meta(ge=1, le=limits.INVITED_AGENTS_MAX)] = 1
    age_s: Annotated[float, Meta(gt=0, le=limits.INVITATION_S_MAX)] = limits.INVITATION_S
    name: Annotated[OneLine, Meta(max_length=limits.NAME_CHARS_MAX)] = ""
    labels: AgentLabels = field(default_factory=dict)
    projects: Annotated[list[str], Meta(max_length=limits.PROJECTS_MAX)] = field(default_factory=list)
    is_once: bool = False


class JoinBody(Body):
    """An agent's request to join the cluster.

    `invitation` is the secret of the join token that admits the agent. `digest` is the hash of a second secret, which
    is the agent's own credential.
    """

    invitation: Hidden[Annotated[str, Meta(max_length=200)]]
    agent_id: Annotated[str, Meta(max_length=100)]
    digest: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}$")]


class QueueBody(Body):
    """The settings of a queue."""

    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] = 0
    limit: Annotated[int, Meta(ge=1, le=limits.CONCURRENCY_MAX)] | None = None
    placing: PlacementStrategy = "spread"
    allows_untrusted: bool | None = None


class LoginBody(Body):
    """Login credentials: a user name and password, the cluster token, or the code from a login link.

    With `unconfirmed`, the code of an invitation stays unused, and a 409 response names its user.
    """

    token: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)] | None] = None
    code: Hidden[Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None] = None
    user: Annotated[str, Meta(max_length=limits.NAME_CHARS_MAX)] | None = None
    password: Hidden[Annotated[str, Meta(max_length=limits.LOGIN_BODY_BYTES_MAX)] | None] = None
    unconfirmed: bool = False


class LoginLinkBody(Body):
    """A request for a link that logs a browser in to the web console. `path` is the page that the link opens."""

    path: Annotated[str, Meta(max_length=limits.LOGIN_TARGET_CHARS_MAX, pattern=f"^{_TARGET}$")] = ""
