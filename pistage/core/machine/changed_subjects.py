"""Lists the objects, other than runs and agents, that a command changes, for clients that watch the cluster."""

from __future__ import annotations

from pistage.core import commands as c
from pistage.core.plans.secrets import SECRET_OF_REGISTRY, name_of_value
from pistage.value import Frozen, replace


class Subject(Frozen, kw_only=False):
    """An object, such as a secret, queue or webhook, that a command changed or removed (`is_gone`).

    `project` is "" for cluster-wide objects.
    """

    kind: str
    project: str = ""
    name: str = ""
    is_gone: bool = False
    is_private: bool = False  # a remote run, which visitors of a public project must not notice


def subjects_of(command: c.Command) -> tuple[Subject, ...]:  # noqa: PLR0911, PLR0912 - one branch per kind
    """Return the objects, such as secrets, queues or webhooks, that a command changes, for clients that watch the
    cluster.

    Runs, agents and schedules that started a run are not included; other fields of the command's `Outcome` report them.
    """
    match command:
        case c.PutAction() | c.AcceptAction() | c.DeleteAction():
            return (Subject("action", command.project, command.name, is_gone=isinstance(command, c.DeleteAction)),)
        case c.PutEnvironment() | c.DeleteEnvironment() | c.FreezeEnvironment():
            is_gone = isinstance(command, c.DeleteEnvironment)
            return (Subject("environment", command.project, command.name, is_gone=is_gone),)
        case c.PutQueue():
            return (Subject("queue", "", command.queue.name),)
        case c.DeleteQueue():
            return (Subject("queue", "", command.name, is_gone=True),)
        case c.PutSchedules():
            return (Subject("schedule", command.project, command.definition),)
        case c.DeleteSchedule():
            return (Subject("schedule", command.project, command.name, is_gone=True),)
        case c.PutWebhook() | c.DeleteWebhook():
            return (Subject("webhook", command.project, command.name, is_gone=isinstance(command, c.DeleteWebhook)),)
        case c.PutAfter() | c.DeleteAfter():
            return (Subject("after", command.project, command.definition, is_gone=isinstance(command, c.DeleteAfter)),)
        case c.PutReceiver() | c.DeleteReceiver():
            return (Subject("notice", command.project, command.name, is_gone=isinstance(command, c.DeleteReceiver)),)
        case c.PutSecret():
            return (_subject_of_secret(command.secret.project, command.secret.name),)
        case c.DeleteSecret():
            return (replace(_subject_of_secret(command.project, command.name), is_gone=True),)
        case c.PutRetention() | c.DeleteRetention():
            is_gone = isinstance(command, c.DeleteRetention)
            return (Subject("retention", command.project, command.name, is_gone=is_gone),)
        case c.RegisterMaster() | c.RaiseVersion():
            return (Subject("master"),)
        case _:
            return ()


def _subject_of_secret(project: str, name: str) -> Subject:
    if name.startswith(SECRET_OF_REGISTRY):
        return Subject("registry", project, name.removeprefix(SECRET_OF_REGISTRY))
    return Subject("secret", project, name_of_value(name))
