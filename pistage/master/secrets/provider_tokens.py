"""Decides whether a step gets a token of its repository's GitHub App, or else the stored secret `provider-token`."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from sqlite3 import Row

from pistage.core.plans.plan import PROVIDER_TOKEN, StepSecret
from pistage.core.plans.secrets import SecretRule, permissions_in
from pistage.errors import Code, PistageError
from pistage.master.secrets.guarded_code import refuse_unless_guarded
from pistage.master.secrets.suspended_branches import refuse_if_suspended
from pistage.master.state.database import Snapshot
from pistage.master.state.queries.repositories import forge_queries


async def tokens_to_create(snapshot: Snapshot, run: Row, uses: Sequence[StepSecret]) -> list[str]:
    """Authorize the provider tokens among `uses`, and return the names of those that the GitHub App must create.

    The others are served by the stored secret, under its own rule. Raises PistageError `forbidden`.
    """
    asked = [use for use in uses if use.name.startswith(PROVIDER_TOKEN)]
    if asked and run["is_untrusted"]:
        reason = "runs that are marked untrusted get no provider tokens"
        raise PistageError(Code.FORBIDDEN, reason, hint="skip this step there with `when`")
    if not asked or (settings := await forge_queries.repository_with_app(snapshot, run["repository_id"])) is None:
        return []
    await refuse_if_suspended(snapshot, run, f"the provider token of {run['repository']}", ())
    for use in asked:
        await refuse_unless_guarded(snapshot, run, use, SecretRule(repositories=(run["repository"],)))
        written = {name for name, access in permissions_in(use.name).items() if access == "write"}
        if denied := sorted(written - set(settings.token_write)):
            options = [word for name in sorted({*written, *settings.token_write}) for word in ("--token-write", name)]
            target = [f"{settings.forge}/{settings.path}", "--name", run["repository"], "--project", run["project"]]
            reason = f"provider tokens of {run['repository']} may not write {', '.join(denied)}"
            hint = f"an admin can allow it: `{shlex.join(['pistage', 'repo', 'add', *target, *options])}`"
            raise PistageError(Code.FORBIDDEN, reason, hint=hint)
    return list(dict.fromkeys(use.name for use in asked))
