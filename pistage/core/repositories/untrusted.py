"""Which runs of a repository's own refs are untrusted: those of the branches and authors that its settings mark."""

from __future__ import annotations

from typing import Final

from pistage.core.paths.selection import fits_whole
from pistage.core.plans.git import GitFacts, PullRequest
from pistage.core.repositories.settings import Repository
from pistage.value import Frozen, replace

#: Dependabot and Renovate push versions of packages that nobody has read. The separator after their name is a setting.
BOT_BRANCHES: Final = ("dependabot/**", "dependabot-*", "dependabot_*", "renovate/**")
BOT_AUTHORS: Final = ("dependabot", "dependabot[bot]", "renovate", "renovate[bot]", "renovate-bot")


class Distrust(Frozen):
    """Patterns of `branches`, and logins of `authors` in lower case. With `needs_sender`, an unknown one is marked."""

    branches: tuple[str, ...] = ()
    authors: frozenset[str] = frozenset()
    needs_sender: bool = False

    @staticmethod
    def of(settings: Repository, *, is_strict: bool) -> Distrust:
        """Bots are known by their branches as well, so only the repository's own authors need a known sender."""
        branches, authors = (BOT_BRANCHES, BOT_AUTHORS) if is_strict else ((), ())
        return Distrust(
            branches=(*settings.untrusted_branches, *branches),
            authors=frozenset(login.casefold() for login in (*settings.untrusted_authors, *authors)),
            needs_sender=bool(settings.untrusted_authors),
        )

    def marked(self, git: GitFacts, *others: str) -> GitFacts:
        """The facts, with the mark if it is due. What is merged into the default branch is trusted.

        `others` are further senders of the same event, "" for one that is not known.
        """
        if git.is_of_fork or (git.branch and git.branch == git.default_branch):
            return git
        is_of_author = any(
            one.casefold() in self.authors if one else self.needs_sender for one in (git.sender, *others)
        )
        is_of_request = git.pull_request is not None and self.covers(git.pull_request)
        is_marked = is_of_author or is_of_request or self._covers_branch(git.branch)
        return replace(git, is_marked_untrusted=True) if is_marked else git

    def covers(self, request: PullRequest) -> bool:
        """Whether the branch or the author of a pull request is marked."""
        return request.author.casefold() in self.authors or self._covers_branch(request.branch)

    def _covers_branch(self, branch: str) -> bool:
        return bool(branch and self.branches) and fits_whole(self.branches, branch)
