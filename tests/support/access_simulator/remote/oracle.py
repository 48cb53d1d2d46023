"""Checks what the tasks of remote runs, and of the runs beside them, receive."""

from __future__ import annotations

from collections import Counter

from pistage import wire
from tests.support.access_simulator.ground_truth import MAIN
from tests.support.access_simulator.remote.ground_truth import OPEN, Scope, Started, Tree
from tests.support.raft_simulator.violation import Violation


class RemoteOracle:
    """Remembers who has saved each cache, layer cache and result. `reached` counts the situations that were checked."""

    def __init__(self, reached: Counter[str]) -> None:
        self.reached = reached
        self._savers: dict[str, Started] = {}  # by bundle
        self._with_cache: set[tuple[Scope, str]] = set()  # each with a pipeline's name
        self._builders: dict[str, Scope] = {}  # by layer cache
        self._results: set[tuple[Scope, Tree]] = set()  # those that main certainly has
        self._removed: set[Scope] = set()  # repositories

    def check_assignment(self, run: Started, assign: wire.Assign) -> None:
        if assign.layer_cache:
            self._check_layers(run, self._builders.setdefault(assign.layer_cache, run.scope))
        if not run.is_remote:
            return
        if assign.is_trusted:
            raise Violation("remote-grants", f"{run} is assigned as trusted")
        if run.tree.deploys:
            raise Violation("remote-deploys", f"{run} is assigned a deployment")
        scripts = " ".join(step.script or "" for step in assign.task.steps())
        if "action-closed" in scripts:
            raise Violation("remote-grants", f"{run} got an action that does not allow untrusted runs")
        self.reached["an open action"] += "action-open" in scripts

    def _check_layers(self, run: Started, first: Scope) -> None:
        if first != run.scope and (run.is_remote or first.user is not None):
            raise Violation("remote-layers", f"{run} shares a layer cache with {first}")
        self.reached["a remote build"] += run.is_remote

    def check_secrets(self, run: Started, answer: dict[str, str] | str) -> None:
        """Check the answer to a remote run's request for all its secrets."""
        given = set() if isinstance(answer, str) else {value for value in answer.values() if value}
        allowed = {f"value-{run.scope.project.name}-{OPEN}"} if run.tree.secret == OPEN else set()
        if not given <= allowed:
            raise Violation("remote-grants", f"{run} got {given - allowed}")
        if run.tree.is_open and (isinstance(answer, str) or given != allowed):
            raise Violation("legitimate", f"{run} did not get {allowed}: {answer}")
        self.reached["an open secret"] += bool(given)

    def check_login(self, run: Started, password: str | None) -> None:
        """Check the answer to a remote run's request for the login of its image."""
        expected = f"value-{run.scope.project.name}-login-{OPEN}" if run.tree.registry == OPEN else None
        if password != expected:
            raise Violation("remote-grants" if password else "legitimate", f"{run} got the login {password}")
        self.reached["an open login" if password else "a refused login"] += 1

    def check_cache(self, run: Started, bundle: str) -> None:
        saver, main = self._savers.get(bundle), run.scope.of_ref(MAIN)
        if saver is None:
            if run.is_remote and self._with_cache & {(run.scope, run.tree.name), (main, run.tree.name)}:
                raise Violation("legitimate", f"{run} restored no cache")
            return
        if saver.is_remote and saver.scope != run.scope:
            raise Violation("remote-cache", f"{run} restored the cache of {saver}")
        if run.is_remote and saver.scope not in {run.scope, main}:
            raise Violation("remote-cache", f"{run} restored the cache of {saver}")
        if run.is_remote:
            self.reached["the user's own cache" if saver.is_remote else "a cache of main"] += 1

    def note_cache(self, run: Started, bundle: str) -> None:
        self._savers[bundle] = run
        if run.scope.of_ref("") not in self._removed:
            self._with_cache.add((run.scope, run.tree.name))

    def check_hit(self, run: Started, source: Started) -> None:
        if source.is_remote:
            raise Violation("remote-result", f"{run} reused the result of {source}")
        if not run.is_remote:
            return
        is_same_work = source.has_passed and source.tree.source == run.tree.source
        if run.is_fresh or not is_same_work or source.scope != run.scope.of_ref(MAIN):
            raise Violation("remote-result", f"{run} of {run.tree} reused the result of {source} of {source.tree}")
        if run.tree.secret not in {"", OPEN} or run.tree.registry not in {"", OPEN}:
            raise Violation("remote-grants", f"{run} reused a result that needed what it may not get: {run.tree}")
        self.reached["a result of main"] += 1

    def check_miss(self, run: Started) -> None:
        has_result = (run.scope.of_ref(MAIN), run.tree) in self._results
        needs_login = run.tree.secret not in {"", OPEN} or run.tree.registry not in {"", OPEN}
        if run.is_remote and has_result and not (run.is_fresh or run.is_retry or needs_login):
            raise Violation("legitimate", f"{run} did not reuse the result of main for {run.tree}")
        self.reached["a fresh run beside a result"] += run.is_remote and has_result and run.is_fresh

    def note_end(self, run: Started) -> None:
        """Record the result of a task that ran. A trusted failure may remove any result of its repository."""
        if run.is_remote:
            return
        if not run.has_passed:
            self._results = {one for one in self._results if one[0] != run.scope.of_ref(MAIN)}
        elif run.tree.reuses and run.scope.ref == MAIN and not run.is_retry:
            self._results.add((run.scope, run.tree))

    def note_removal(self, repository: Scope) -> None:
        """Allow a removed repository to lose its caches and results, and its remaining runs to save no cache."""
        self._removed.add(repository)
        self._with_cache = {one for one in self._with_cache if one[0].of_ref("") != repository}
        self._results = {one for one in self._results if one[0].of_ref("") != repository}
