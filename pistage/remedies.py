"""Remedies: what a user can do about an error or a reason, as a code with fields.

The command line prints a remedy's hint, which names a command. The console shows a link or a button for the code
instead (`pistage/console/remedies.js`). docs/reference/remedies.md lists the codes and their fields.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum, auto
from types import SimpleNamespace
from typing import Any, Final


class RemedyCode(StrEnum):
    """The kinds of remedies."""

    ADD_AGENT = auto()
    ADD_SECRET = auto()
    BIND_SECRET = auto()
    RENEW_SECRET = auto()
    RENEW_SUSPENDED = auto()
    SEPARATE_SECRET = auto()
    NAME_REPOSITORY = auto()
    ADD_REPOSITORY = auto()
    SET_ENVIRONMENT_RULE = auto()
    TRUST_PROVIDER_CA = auto()
    RECONNECT_PROVIDER = auto()
    REPAIR_WEBHOOK = auto()
    ADD_APPROVER = auto()
    ALLOW_ACCOUNT_LOGIN = auto()
    CHANGE_APPROVE_KEY = auto()
    CHANGE_ENVIRONMENT_APPROVERS = auto()
    CHANGE_SECRET_APPROVERS = auto()
    RETRY_AS_OTHER_USER = auto()
    LET_THROUGH = auto()
    CHANGE_ENVIRONMENT_RULE = auto()
    RENEW_ENVIRONMENT_RULE = auto()
    LINK_OWN_ACCOUNT = auto()
    LINK_PUSHER = auto()
    UNLINK_ACCOUNT = auto()
    ENABLE_SETTING = auto()
    TAKE_OVER = auto()
    TAKE_OVER_OR_REMOVE = auto()
    SET_UP_AGAIN = auto()
    REPLACE_PROVIDER_CA = auto()
    REPLACE_REPOSITORY_CA = auto()
    REPLACE_TOKEN = auto()
    REPLACE_JOIN_TOKEN = auto()
    REPLACE_VAULT_TOKEN = auto()
    RENEW_CERTIFICATE = auto()

    def of(self, **fields: object) -> Remedy:
        """Return a remedy with this code. The fields take JSON values."""
        return Remedy(self, fields)


@dataclass(frozen=True, slots=True)  # client commands do not import msgspec
class Remedy:
    """A code with its fields."""

    code: RemedyCode
    fields: Mapping[str, Any]

    @property
    def hint(self) -> str:
        """Return the sentence for a terminal, and for clients that do not know the code."""
        return _HINTS[self.code](SimpleNamespace(**self.fields))

    def as_json(self) -> dict[str, Any]:
        """Return the fields and `code` as one JSON object."""
        return {"code": self.code.value, **self.fields}


def secret_command(name: str, repositories: Sequence[str], environments: Sequence[str] = (), *more: str) -> str:
    """Return the command that sets the value of a secret for these repositories and environments.

    Empty names are left out. `more` has further arguments to append.
    """
    words = ["pistage", "secret", "set", name]
    for option, names in (("--environment", environments), ("--repo", repositories)):
        for one in names:
            if one:
                words += [option, one]
    return shlex.join([*words, *more])


def takeover_warning(user: str) -> str:
    """Return the warning for an admin who takes over a repository from `user`, who may still be able to push to it."""
    return f"after a takeover, whoever can push to it gets this project's secrets, and that may include {user}"


def _add_secret(remedy: SimpleNamespace) -> str:
    if not (remedy.repository or remedy.environment):
        return f"set it with `{secret_command(remedy.secret, ())}`"
    command = secret_command(remedy.secret, [remedy.repository], [remedy.environment], *_ref_options(remedy), "--new")
    return f"an admin can add a value for {remedy.environment or remedy.repository}: `{command}`"


def _bind_secret(remedy: SimpleNamespace) -> str:
    refs = _ref_options(remedy)
    extent = "" if refs else " for all branches, tags and pull requests there, except those of forks"
    return f"an admin can allow it{extent}: `{secret_command(remedy.secret, [remedy.repository], (), *refs)}`"


def _ref_options(remedy: SimpleNamespace) -> list[str]:
    if remedy.branch:
        return ["--branch", remedy.branch]
    return ["--tag", remedy.tag] if remedy.tag else []


def _set_environment_rule(r: SimpleNamespace) -> str:
    words = ["pistage", "environment", "set", r.environment, "--repo", r.repository or "REPOSITORY", "--branch", "main"]
    return f"an admin can {'create it' if r.is_new else 'set one'}: `{shlex.join(words)}`"


def _add_approver(r: SimpleNamespace) -> str:
    if r.groups:
        whom = "another user" if r.user == "NAME" else r.user  # "NAME" is the placeholder for no particular user
        return f"have {whom} log in as a member of the group {' or '.join(r.groups)}, with the {r.role} role"
    add = f"`pistage user add {shlex.quote(r.user)}` if the user is new, then " if r.is_new else ""
    words = ["pistage", "member", "add", r.user, "--role", r.role, "--project", r.project]
    return f"add an approver: {add}`{shlex.join(words)}`"


def _change_environment_approvers(r: SimpleNamespace) -> str:
    words = ["pistage", "environment", "set", r.environment, *(["--repo", r.repository] if r.repository else [])]
    return f"an admin can repeat the environment's rule with more approvers: `{shlex.join(words)} … --approved-by WHO`"


def _link_pusher(r: SimpleNamespace) -> str:
    account = ["--id", r.account_id] if r.account_id else ["--login", r.login]
    command = shlex.join(["pistage", "user", "link", "NAME", "--forge", r.forge, *account])
    return f"the owner of {r.login} can link it in the console, or a cluster administrator can run `{command}`"


#: The hint of each code. `r` has the remedy's fields as attributes.
#: A field inside a command must go through `shlex.quote`.
_HINTS: Final[Mapping[RemedyCode, Callable[[SimpleNamespace], str]]] = {
    RemedyCode.ADD_AGENT: lambda _: "`pistage agent token` prints the command that adds an agent",
    RemedyCode.ADD_SECRET: _add_secret,
    RemedyCode.BIND_SECRET: _bind_secret,
    RemedyCode.RENEW_SECRET: lambda r: (
        f"if it is the same one: {secret_command(r.secret, r.repositories, r.environments)}"
    ),
    RemedyCode.RENEW_SUSPENDED: lambda r: (
        f"an admin must check and renew what `pistage repo show {shlex.quote(r.repository)}` lists as suspended"
    ),
    RemedyCode.SEPARATE_SECRET: lambda r: (
        f"ask an admin to add a value for your {r.kind} (`{'--repo' if r.kind == 'repository' else '--environment'}`),"
        " or choose another name"
    ),
    RemedyCode.NAME_REPOSITORY: lambda _: "name the repository with --repo",
    RemedyCode.ADD_REPOSITORY: lambda _: "correct the name, or add the repository first; `pistage repo ls` lists them",
    RemedyCode.SET_ENVIRONMENT_RULE: _set_environment_rule,
    RemedyCode.TRUST_PROVIDER_CA: lambda _: (
        "add the Git provider again with its CA certificate: `pistage forge add` takes it with `--ca-file FILE`"
    ),
    RemedyCode.RECONNECT_PROVIDER: lambda r: (
        "a cluster administrator selects Replace tokens in the console, "
        f"or repeats `pistage forge add {shlex.quote(r.provider)}` with the credentials"
    ),
    RemedyCode.REPAIR_WEBHOOK: lambda r: (
        "an admin can create and test the webhook again with "
        f"`pistage repo add {shlex.quote(f'{r.provider}/{r.path}')} --name {shlex.quote(r.repository)}`"
    ),
    RemedyCode.ADD_APPROVER: _add_approver,
    RemedyCode.ALLOW_ACCOUNT_LOGIN: lambda _: "log in with your password, and select Allow login under Linked accounts",
    RemedyCode.CHANGE_APPROVE_KEY: lambda r: (
        f"change `{'` or `'.join(r.keys)}` in the task's `approve`, and start a new run"
    ),
    RemedyCode.CHANGE_ENVIRONMENT_APPROVERS: _change_environment_approvers,
    RemedyCode.CHANGE_SECRET_APPROVERS: lambda r: (
        f"an admin can change the secret's approvers: `pistage secret set {shlex.quote(r.secret)} --approved-by WHO`"
    ),
    RemedyCode.RETRY_AS_OTHER_USER: lambda r: (
        f"{r.approver} is excluded only for having retried, and can approve if {r.retrier} retries {r.run} instead: "
        f"cancel this run, and have {r.retrier} run `pistage retry {r.run_id}`"
    ),
    RemedyCode.LET_THROUGH: lambda r: (
        f"{'an admin can ' if r.needs_admin else ''}let it through with "
        f"`pistage environment resume {shlex.quote(r.environment)} --only {r.run_id}`"
    ),
    RemedyCode.CHANGE_ENVIRONMENT_RULE: lambda r: (
        f"an admin can change the rule with `pistage environment set {shlex.quote(r.environment)}`"
    ),
    RemedyCode.RENEW_ENVIRONMENT_RULE: lambda r: (
        f"if it is the same one, an admin can repeat the rule: `pistage environment set {shlex.quote(r.environment)} …`"
    ),
    RemedyCode.LINK_OWN_ACCOUNT: lambda _: "log in to the console, and link the account under Linked accounts",
    RemedyCode.LINK_PUSHER: _link_pusher,
    RemedyCode.UNLINK_ACCOUNT: lambda r: (
        f"a cluster administrator can run `pistage user unlink {shlex.quote(r.user)} --sso {shlex.quote(r.subject)}`"
    ),
    RemedyCode.ENABLE_SETTING: lambda r: (
        f"on the agent {r.agent}, add the line `{r.setting}: true` to {r.file}, and restart the agent"
        if r.file
        else f"restart the agent {r.agent} with `--{r.setting.replace('_', '-')}`"
    ),
    RemedyCode.REPLACE_PROVIDER_CA: lambda r: (
        f"a cluster administrator can repeat `pistage forge add {shlex.quote(r.provider)}` with a new `--ca-file`"
    ),
    RemedyCode.REPLACE_REPOSITORY_CA: lambda r: (
        f"repeat `pistage repo add {shlex.quote(r.repository)} --url {shlex.quote(r.url)}` with a new `--ca-file`"
    ),
    RemedyCode.REPLACE_TOKEN: lambda r: (
        f"you can replace it with a token from `pistage token create --user {shlex.quote(r.user)}`,"
        f" and then run `pistage token rm {r.token_id}`"
    ),
    RemedyCode.REPLACE_JOIN_TOKEN: lambda r: (
        f"give new machines a join token from `pistage agent token`, and then run `pistage invitation rm {r.token_id}`"
    ),
    RemedyCode.REPLACE_VAULT_TOKEN: lambda _: (
        "write a token from `vault token create -period=24h` to that master's `vault_token_file`; no restart is needed"
    ),
    RemedyCode.RENEW_CERTIFICATE: lambda _: (
        "replace that master's files `tls_cert` and `tls_key`; no restart is needed"
    ),
    RemedyCode.TAKE_OVER: lambda r: (
        f"an admin can take it over: `pistage member take-over {r.kind} {shlex.quote(r.name)}`"
    ),
    RemedyCode.TAKE_OVER_OR_REMOVE: lambda r: (
        f"{takeover_warning(r.user)}; an admin can remove it with `pistage repo rm {shlex.quote(r.repository)}`, "
        f"or check who can push and then run `pistage member take-over repository {shlex.quote(r.repository)}`"
    ),
    RemedyCode.SET_UP_AGAIN: lambda r: (
        "an admin can replace it with a token of their own making: see `pistage token create --help`"
        if r.kind == "token"
        else f"an editor can set it up again: `pistage notification add {shlex.quote(r.name)} URL`"
    ),
}
