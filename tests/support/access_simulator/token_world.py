"""Histories in which the masters connect as a GitHub App, and steps ask for provider tokens."""

from __future__ import annotations

from typing import ClassVar

from tests.support.access_simulator.cluster import Cluster
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.ground_truth import TOKEN_WRITE, Code, Person
from tests.support.access_simulator.world import World


class TokenWorld(World):
    """The usual events without older masters, which know no provider tokens. The App can write more than tokens."""

    repository_settings: ClassVar[dict[str, object]] = {"token_write": TOKEN_WRITE}

    def __init__(self, seed: int, cluster: Cluster, forge: ExploredForge) -> None:
        super().__init__(seed, cluster, forge)
        self.stage.is_old, forge.has_app = False, True
        forge.granted |= {"contents": "write", "issues": "write"}

    def _a_code(self, author: Person, *names: str, is_guarded: bool = False) -> Code:
        code = super()._a_code(author, *names, is_guarded=is_guarded)
        if self._rng.random() < 0.7:  # without other grants, whose refusal would hide that of the token
            code.secrets, code.wants_identity = (), False
            code.token = self._rng.choice(("contents=read", "contents=write", "issues=read", "issues=write"))
        return code
