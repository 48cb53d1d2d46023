"""The API route that changes some settings of a repository, and repairs its webhook.

A `Repository` holds only settings. A `StoredRepository`, here `known`, is the whole record as it was before the
request. Its `fence` is the version of its settings: a change is rejected if they have changed since. Its owner is the
user who added it, whose permissions its runs use.

`HookSetup` does all the writing, because the settings and the webhook must stay consistent:

- `change` stores the settings in the cluster state.
- `remove` deletes the webhook at the Git provider, and returns a warning if that fails.
- `renew` replaces the webhook at the provider and stores the settings. `test` then asks for a test delivery.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from aiohttp import web

from pistage.api_types.forges import AddedHook, ChangedRepository
from pistage.api_types.requests.forges import RepositoryBody, RepositorySettingsBody
from pistage.core.commands import ChangeRepository
from pistage.core.machine.repositories.rows import StoredRepository
from pistage.core.repositories.settings import ForkRule, HookState, Repository
from pistage.errors import Code, PistageError
from pistage.master.api.declaration import By, Route, summary
from pistage.master.api.handlers import ClientHandlers
from pistage.master.api.repositories.forge_store import asking, provider_errors_as_conflict
from pistage.master.api.repositories.hook_setup import HookSetup
from pistage.master.api.repositories.hooks import fetch_app_hook
from pistage.master.api.repositories.setup import access_warnings, refuse_bad_marks, with_requested_marks
from pistage.master.repositories.branch_protection import unprotected_branches
from pistage.master.repositories.remotes import RepositoryCredentials
from pistage.master.web import bodies, http
from pistage.master.web.permissions import Permission
from pistage.value import asdict, replace

_ASK_S: Final = 10.0  # time limit for the request to the Git provider that only yields warnings


class RepositorySettingsHandlers(ClientHandlers, kw_only=False):
    """The route /api/v1/repositories/{name}/settings."""

    hook_setup: HookSetup

    @Route(
        "PUT",
        "/api/v1/repositories/{name}/settings",
        Permission.ADMIN,
        By.LEADER,
        body=RepositorySettingsBody,
        answers={200: ChangedRepository},
    )
    @summary("""Change only the given settings of a repository, and keep its owner: "forks", "untrusted_branches",
    "untrusted_authors", "token_write", "token_branches", "token_tags", "reuse_merged", "waive_second_approval",
    "comments". "poll_s" replaces its webhook with polling, and "webhook": true creates and tests the webhook again.""")
    async def put(self, request: web.Request) -> web.Response:
        project = self.callers.project_of(request)
        name = request.match_info["name"]
        sent = await bodies.read(request, RepositorySettingsBody, expected='{"comments": true}')
        async with self.hook_setup.alone_with(project, name) as known:  # locks and loads the stored repository
            if known is None:
                raise PistageError(Code.NOT_FOUND, f"no repository {name[:100]!r}", hint="pistage repo ls lists them")
            if not known.settings.forge:  # only a cluster administrator may add or change one without a Git provider
                self.callers.require(request, Permission.OPERATOR)
            settings = _changed(known.settings, sent)
            # Check first that the change would be accepted. If it were refused after the webhook has been replaced, the
            # new webhook would have a secret that no master knows.
            self.replica.refuse_unless_possible(
                ChangeRepository(project=project, name=name, fence=known.fence, repository=settings)
            )
            if sent.webhook:
                changed = ChangedRepository(hook=await self._repair(known, settings), warnings=[])
            else:
                changed = ChangedRepository(hook=None, warnings=await self._save(known, settings, sent.poll_s))
        changed["warnings"] += await self._fetch_warnings(replace(known, settings=settings))
        return http.answer(changed)

    async def _save(self, known: StoredRepository, settings: Repository, poll_s: float | None) -> list[str]:
        """Store the settings, and return warnings. With `poll_s`, also replace the webhook with polling."""
        if poll_s is None:
            await self.hook_setup.change(known, settings)
            return []
        # A repository with a webhook has a Git provider, so the webhook's secret is its only credential. Empty
        # credentials erase that secret. None keeps what is stored, such as the login for a plain Git server.
        credentials = RepositoryCredentials() if settings.hook_id else None
        without_webhook = replace(settings, poll_s=poll_s, hook_id="")
        await self.hook_setup.change(known, without_webhook, credentials)
        return await self.hook_setup.remove(known)

    async def _repair(self, known: StoredRepository, settings: Repository) -> AddedHook | None:
        """Store the settings, create and test the repository's webhook again, and return its status.

        A GitHub App's own webhook (`hook_url`) cannot be replaced, so its status is only reported. Raises PistageError
        `conflict` for an App that Pistage created without a webhook.
        """
        setup = self.hook_setup
        forge = await setup.remotes.load_forge(known.project, settings.forge)
        if forge.settings.hook_url:
            # The repository gets the state of the App's webhook, unless its own state is `MISSED`. That means that a
            # poll has found a push that no delivery announced.
            settings = setup.with_app_hook(settings, forge.settings, known)
            await setup.change(known, settings)
            return await fetch_app_hook(forge, has_missed=settings.hook_state is HookState.MISSED)
        if forge.settings.install_url:  # only an App that Pistage created has this URL
            message = "the App was created without a webhook, and GitHub cannot add one through its API"
            raise PistageError(Code.CONFLICT, message, hint="keep polling, or create another App")
        async with provider_errors_as_conflict():
            new_hook = await setup.renew(known, settings)
        return await setup.test(new_hook)

    async def _fetch_warnings(self, repository: StoredRepository) -> list[str]:
        """Warn of unprotected branches among `token_branches`, and of problems with the access at the Git provider.

        `at_forge` is the provider's API client for this repository, and `asking` limits the time of its request.
        """
        async with self.replica.reader.single() as snapshot:
            warnings = list(await unprotected_branches(snapshot, repository, repository.settings.token_branches))
        with suppress(PistageError):  # settings can be saved while the provider is down
            if (at_forge := await self.hook_setup.remotes.at_forge(repository)) is not None:
                async with asking(at_forge.url, _ASK_S):
                    warnings += access_warnings(await at_forge.fetch_access(), repository.settings)
        return warnings


def _changed(current: Repository, sent: RepositorySettingsBody) -> Repository:
    """Return the settings with the requested changes, except those to polling and the webhook."""
    if sent.webhook and sent.poll_s is not None:
        raise PistageError(Code.INVALID, "expected either poll_s or webhook, got both")
    if sent.webhook and not current.forge:
        raise PistageError(Code.INVALID, "webhook: only a Git provider has webhooks", hint="change poll_s instead")
    # Convert the request to one that adds a repository, to reuse the code that validates and applies its "marks". These
    # are the lists and flags among the settings, such as `untrusted_branches`.
    fields = {key: value for key, value in asdict(sent).items() if key != "webhook"}
    as_add_request = RepositoryBody(forge=current.forge, **fields)
    refuse_bad_marks(as_add_request)
    # A `hook_state` of None keeps the state that is stored when the change is applied.
    settings = replace(current, forks=ForkRule(sent.forks or current.forks), hook_state=None)
    return with_requested_marks(settings, current, as_add_request)  # `current` supplies what the request omits
