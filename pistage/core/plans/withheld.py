"""The work that a remote run skips.

A remote run (`pistage run --remote`) runs a user's uploaded working tree on the cluster. It is untrusted, so it skips
work that needs something privileged, such as a secret.
"""

from __future__ import annotations

from enum import StrEnum, auto
from typing import Annotated, assert_never

from pistage.core.field_versions import Since
from pistage.value import Frozen


class WithheldNeed(StrEnum):
    """What skipped work needs."""

    SECRET = auto()
    ID_TOKEN = auto()
    PROVIDER_TOKEN = auto()
    PUBLISH = auto()
    DEPLOYMENT = auto()
    WAIT = auto()  # for other runs
    AGENT = auto()  # an agent that would take the task only in a trusted run
    APPROVAL = auto()
    ACTION = auto()  # a registered action that untrusted runs may not use
    CALL = auto()  # a file of a repository that is not public
    TASK = auto()  # another task that is skipped for one of these reasons


def may_hide_tests(need: str) -> bool:
    """Return whether work that is skipped for `need` may have tested the user's edit.

    That is not so for a deployment, for what awaits a person's decision, and for the dependents of other skips.
    """
    return need not in {WithheldNeed.DEPLOYMENT, WithheldNeed.APPROVAL, WithheldNeed.TASK}


def _is_of_version_9(need: WithheldNeed) -> bool:
    return need in {WithheldNeed.APPROVAL, WithheldNeed.ACTION, WithheldNeed.CALL}


class Withheld(Frozen):
    """Why a remote run skips a task. If `is_whole` is false, only some of its steps or matrix jobs are skipped."""

    task: str
    need: Annotated[WithheldNeed, Since(9, _is_of_version_9)]
    name: str = ""  # of the secret, the environment, the action, the called file or the other task
    is_whole: bool = False

    @property
    def sentence(self) -> str:  # noqa: PLR0911 - one return per need
        match self.need:
            case WithheldNeed.SECRET:
                return f"a remote run does not get the secret '{self.name}'"
            case WithheldNeed.ID_TOKEN:
                return "a remote run gets no identity token"
            case WithheldNeed.PROVIDER_TOKEN:
                return "a remote run gets no provider token"
            case WithheldNeed.PUBLISH:
                return "a remote run publishes no image"
            case WithheldNeed.DEPLOYMENT:
                return f"a remote run does not deploy to '{self.name}'"
            case WithheldNeed.WAIT:
                return "a remote run does not wait for other runs"
            case WithheldNeed.AGENT:
                return "the agents that could run it do not accept it in an untrusted run"
            case WithheldNeed.APPROVAL:
                return "a remote run asks for no approval, unless --only names the task"
            case WithheldNeed.ACTION:
                return f"a remote run does not use the action '{self.name}'"
            case WithheldNeed.CALL:
                return f"a remote run does not read '{self.name}', which is in no public repository"
            case WithheldNeed.TASK:
                return f"it depends on '{self.name}', which a remote run skips"
            case _:
                assert_never(self.need)
