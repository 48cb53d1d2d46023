"""Decides whether a step gets a token of its repository's GitHub App, or else the stored secret `provider-token`."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from sqlite3 import Row

from pistage.core.plans.plan import PROVIDER_TOKEN, StepSecret
from pistage.core.plans.secrets import SecretRule, permissions_in
from pistage.core.repositories.ref_rules import is_among, ref_options, ref_text, refs_text
from pistage.core.repositories.settings import Repository
from pistage.errors import Code, PistageError
from pistage.master.secrets.guarded_code import refuse_unless_guarded
from pistage.master.secrets.suspended_branches import refuse_if_suspended
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories import forge_queries, repository_queries


async def tokens_to_create(snapshot: Snapshot, run: Row, uses: Sequence[StepSecret]) -> list[str]:
    """Authorize the provider tokens among `uses`, and return the names of those that the GitHub App must create.

    A step requests such a token as a secret with a name like "provider_token:contents=write,issues=read". If the
    repository has no App, the result is empty, and the stored secret is used under its own access rule. Raises
    PistageError `forbidden` if the run may not have one of the tokens.
    """
    asked = [use for use in uses if use.name.startswith(PROVIDER_TOKEN)]
    if not asked:
        return []
    if run["is_untrusted"]:
        reason = "runs that are marked untrusted get no provider tokens"
        raise PistageError(Code.FORBIDDEN, reason, hint="skip this step there with `when`")
    settings = await forge_queries.repository_with_app(snapshot, run["repository_id"])
    if settings is None:
        return []
    await refuse_if_suspended(snapshot, run, f"the provider token of {run['repository']}", ())
    for use in asked:
        # Like a secret that is bound to the repository, the token is denied to action code that no admin has reviewed.
        await refuse_unless_guarded(snapshot, run, use, SecretRule(repositories=(run["repository"],)))
        written = {name for name, access in permissions_in(use.name).items() if access == "write"}
        if written:
            _refuse_unless_writable(run, settings, written)
            await _refuse_unless_of_ref(snapshot, run, settings, moves_refs="contents" in written)
    return list(dict.fromkeys(use.name for use in asked))


def _refuse_unless_writable(run: Row, settings: Repository, written: set[str]) -> None:
    """Raise PistageError `forbidden` unless the repository's `token_write` lists all the permissions in `written`."""
    if denied := sorted(written - set(settings.token_write)):
        options = _repeated("--token-write", sorted({*written, *settings.token_write}))
        reason = f"provider tokens of {run['repository']} may not write {', '.join(denied)}"
        raise _refusal(run, settings, reason, options)


async def _refuse_unless_of_ref(snapshot: Snapshot, run: Row, settings: Repository, *, moves_refs: bool) -> None:
    """Raise PistageError `forbidden` unless the run's branch or tag may get a token that writes.

    The first of these rules that applies decides which refs are allowed:

    1. If the repository's settings list `token_branches` or `token_tags`, these refs are allowed.
    2. If the token can push (`moves_refs`), and some refs have secrets or environments bound to them, these refs and
       the default branch are allowed. Otherwise a feature branch could push to `release` and get its secrets.
    3. Every ref is allowed.
    """
    branches = [*settings.token_branches]
    tags = [*settings.token_tags]
    what = "write"
    repository = await repository_queries.with_id(snapshot, run["repository_id"])
    has_configured_refs = bool(branches or tags)
    if repository is not None and moves_refs and not has_configured_refs:
        branches = await repository_queries.bound_refs(snapshot, repository, "branches")
        tags = await repository_queries.bound_refs(snapshot, repository, "tags")
        if branches or tags:
            branches = sorted({*branches, repository.default_branch} - {""})  # "" is an unknown default branch
        what = "write contents, which can move the refs of secrets and environments,"
    allows_every_ref = not (branches or tags) or "**" in settings.token_branches
    if allows_every_ref:
        return
    if not is_among(run["ref"], branches, tags):
        reason = f"provider tokens of {run['repository']} may {what} only on {refs_text(branches, tags)}"
        options = _options_to_allow(run["ref"], branches, tags)
        raise _refusal(run, settings, f"{reason}, and this run is for {ref_text(run['ref'])}", options)
    await refuse_if_suspended(snapshot, run, f"the write token of {run['repository']}", branches)


def _options_to_allow(ref: str, branches: Sequence[str], tags: Sequence[str]) -> list[str]:
    """Return the options of `pistage repo add` that allow `ref` in addition to `branches` and `tags`."""
    option, name = ref_options(ref) or ("--branch", "**")  # only the pattern `**` allows a pull request
    token_option = option.replace("--", "--token-")  # `--tag` becomes `--token-tag`
    return [*_repeated("--token-branch", branches), *_repeated("--token-tag", tags), token_option, name]


def _refusal(run: Row, settings: Repository, reason: str, options: Sequence[str]) -> PistageError:
    target = [f"{settings.forge}/{settings.path}", "--name", run["repository"], "--project", run["project"]]
    hint = f"an admin can allow it: `{shlex.join(['pistage', 'repo', 'add', *target, *options])}`"
    return PistageError(Code.FORBIDDEN, reason, hint=hint)


def _repeated(option: str, values: Sequence[str]) -> list[str]:
    """Return the command-line arguments that give `option` each of the `values`."""
    arguments = []
    for value in values:
        arguments += [option, value]
    return arguments
