"""Decides which pushes and pull requests within a repository start an untrusted run.

Runs from forks are always untrusted. The repository's settings can also list branches and authors whose runs are
untrusted, and a strict project adds dependency bots.
"""

from __future__ import annotations

from typing import Final

from pistage.core.paths.selection import matches_in_full
from pistage.core.plans.git import GitEvent, GitFacts, PullRequest
from pistage.core.repositories.settings import Repository
from pistage.core.values.stable_unicode import stable_casefold
from pistage.value import Frozen, replace

#: Dependabot and Renovate push package versions that no one has reviewed. The separator after their name is
#: configurable.
BOT_BRANCHES: Final = ("dependabot/**", "dependabot-*", "dependabot_*", "renovate/**")
BOT_AUTHORS: Final = ("dependabot", "dependabot[bot]", "renovate", "renovate[bot]", "renovate-bot")


class UntrustedRules(Frozen):
    """The branch patterns and (lowercase) author logins whose runs are untrusted.

    With `needs_sender`, a run is also untrusted if it is not known who pushed.
    """

    branches: tuple[str, ...] = ()
    authors: frozenset[str] = frozenset()
    needs_sender: bool = False

    @staticmethod
    def of(settings: Repository, *, is_strict: bool) -> UntrustedRules:
        """Build the rules for which branches and authors start untrusted runs, from a repository's settings.

        A strict project also distrusts the branches and logins of dependency update bots.

        If the settings list untrusted authors, a push by an unknown account is untrusted too, because a listed author
        could have made the push. The bots' logins alone do not have this effect, because bots are also recognized by
        their branch names.
        """
        branches, authors = (BOT_BRANCHES, BOT_AUTHORS) if is_strict else ((), ())
        return UntrustedRules(
            branches=(*settings.untrusted_branches, *branches),
            authors=frozenset(stable_casefold(login) for login in (*settings.untrusted_authors, *authors)),
            needs_sender=bool(settings.untrusted_authors),
        )

    def marked(self, git: GitFacts, *others: str) -> GitFacts:
        """Return a run's Git context, marked as untrusted if these rules match the run.

        The rules are checked against the branch, the pull request and the account that pushed. A run of the default
        branch is always trusted. `others` lists the logins of further accounts that pushed, with "" for an unknown
        account.
        """
        if git.is_of_fork:  # untrusted even without the mark
            return git
        if git.branch and git.branch == git.default_branch:
            return git
        # Nobody has pushed for a closed pull request, so only its branch and its author count.
        is_closed = git.event is GitEvent.PULL_REQUEST_CLOSED
        has_untrusted_pusher = not is_closed and any(map(self._covers_pusher, (git.sender, *others)))
        has_untrusted_request = git.pull_request is not None and self.covers(git.pull_request)
        is_marked = has_untrusted_pusher or has_untrusted_request or self._covers_branch(git.branch)
        return replace(git, is_marked_untrusted=True) if is_marked else git

    def covers(self, request: PullRequest) -> bool:
        """Return whether the branch or the author of a pull request is untrusted."""
        return stable_casefold(request.author) in self.authors or self._covers_branch(request.branch)

    def _covers_pusher(self, login: str) -> bool:
        if not login:  # it is unknown who pushed
            return self.needs_sender
        return stable_casefold(login) in self.authors

    def _covers_branch(self, branch: str) -> bool:
        return bool(branch and self.branches) and matches_in_full(self.branches, branch)
