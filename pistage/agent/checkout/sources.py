"""What a checkout comes from."""

from __future__ import annotations

from typing import Protocol

from pistage.agent.checkout.files import CheckoutFiles
from pistage.core.plans.git import Checkout, GitFacts
from pistage.wire import Assign


class CheckoutSource(Protocol):
    """A Git server, or a working tree."""

    async def collect(self, assign: Assign, git: GitFacts, checkout: Checkout, files: CheckoutFiles) -> None:
        """Add all files of the checkout, `.git` too. ExecutionError, PistageError or OSError if that fails."""
