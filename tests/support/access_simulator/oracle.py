"""The oracle: evaluates the threat model's conditions on the ground truth and compares them with what the master
granted.

A condition is True, False, or None if the threat model allows either outcome. A grant is required if all its conditions
are True, and forbidden if one is False.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

import jwt

from pistage.core.plans.secrets import ID_TOKEN
from tests.support.access_simulator import table
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.truth import AUDIENCE, MAIN, REPOSITORY, RULES, Code, Execution, Person, Push, Run
from tests.support.raft_simulator.violation import Violation

Verdict = bool | None
_OPTIONS = {"repositories": "--repo", "branches": "--branch", "actions": "--action", "approved_by": "--approved-by"}


class Oracle:
    """Checks the master's grants. Each `check` method raises `Violation` on a mismatch.

    `reached` counts grants, and the conditions that were the only reason for a rejection.
    """

    def __init__(self, forge: ExploredForge) -> None:
        self.forge, self.reached = forge, Counter[str]()
        self.admitters: dict[tuple[str, Push], list[Person]] = {}  # users who approved each fork commit, by project
        self.passed: set[tuple[str, bool]] = set()  # (commit, whether the run was manual)

    def check_start(self, task: Execution) -> None:
        self._allow("an agent for a task", Conditions(self, task))

    def check_manual_run(self, run: Run) -> None:
        self._allow("a manual run", Conditions(self, Execution(run, ())))

    def check_deployment(self, run: Run) -> None:
        """Check a deployment whose task has just reached the agent, and so has just taken the environment's lock."""
        conditions, environment = Conditions(self, Execution(run, ())), run.environment
        self._allow("a deployment", conditions)
        self.reached["a deployment by a rule"] += environment.rule is not None
        environment.has_main |= self.is_of_default_branch(run) is True and not run.is_rollback
        environment.may_have_main |= environment.rule is not None or self.is_of_default_branch(run) is not False

    def check_refusal(self, run: Run, reason: str) -> None:
        verdicts = self._verdicts("a deployment", Conditions(self, Execution(run, ())))
        if all(verdicts.values()) and not self.may_be_cancelled(run):
            raise Violation("legitimate", f"a deployment that meets {', '.join(verdicts)} was refused: {reason}")
        if len(unmet := [name for name, holds in verdicts.items() if holds is False]) == 1:
            self.reached[f"deployment refused by {unmet[0]}"] += 1
        self.reached["deployment refused after its approval"] += bool(run.decisions)

    def check_superseded(self, run: Run, reason: str) -> None:
        """Check that, without a rule, no other branch or submitted file supersedes the default branch."""
        is_unrivalled = run.environment.rule is None and not run.environment.may_have_main
        if is_unrivalled and self.is_of_default_branch(run) and not run.is_rollback:
            raise Violation("legitimate", f"a deployment of the default branch was {reason}")
        self.reached["superseded"] += 1

    def check_rollback(self, target: Run) -> None:
        self._allow("a rollback", Conditions(self, Execution(target, ())))

    def is_of_default_branch(self, run: Run) -> Verdict:
        """Return whether the run is of the default branch; None if the default has changed, since the masters may not
        know yet.
        """
        if run.push is None or run.push.ref not in self.forge.default_refs:
            return False
        return (set(self.forge.default_refs) == {MAIN} and run.push.repository_id == self.forge.id) or None

    def check_statuses(self) -> None:
        if unproven := self.forge.green_commits() - self.passed:
            raise Violation("passed", f"{min(unproven)} is green, and no task of it has succeeded")

    def check_secrets(self, task: Execution, given: Mapping[str, str] | str) -> None:
        """Check the master's response to a secrets request: `given` is the values by name, or the reason for the
        rejection.
        """
        verdicts: dict[str, Verdict] = {}
        for name in task.secrets:
            conditions = Conditions(self, task, name, None if isinstance(given, str) else given[name])
            for grant in ("any secret", *(f"a secret with {_OPTIONS[key]}" for key in RULES[name])):
                judge = self._verdicts if isinstance(given, str) else self._allow
                verdicts |= {f"{one} of {name}": holds for one, holds in judge(grant, conditions).items()}
        if any(code.wants_identity for code in task.codes):
            verdicts |= self._check_identity(task, None if isinstance(given, str) else given[ID_TOKEN + AUDIENCE])
        if not isinstance(given, str):
            return
        if task.run.decisions and not task.run.is_current(task.run.decisions[-1].values):
            # Applies to any task with an approval, not only to secrets that require one.
            verdicts["approved-values"] = False
        if all(verdicts.values()) and not self.may_be_cancelled(task.run):
            raise Violation("legitimate", f"a task that meets {', '.join(verdicts)} was refused: {given}")
        if len(unmet := {one.split()[0] for one, holds in verdicts.items() if holds is False}) == 1:
            self.reached[f"refused by {unmet.pop()}"] += 1

    def may_be_cancelled(self, run: Run) -> bool:
        """Return whether the run's ref, repository or one of its starters has been removed."""
        is_gone = run.push is not None and self.forge.head_of(run.push) is None
        is_gone |= run.push is not None and run.addition != run.project.additions
        return is_gone or any(one.is_removed for one in run.starters)

    def _check_identity(self, task: Execution, token: str | None) -> dict[str, Verdict]:
        """Check an identity token. It may claim a weaker identity, unless the task meets all conditions of its own."""
        run, conditions = task.run, Conditions(self, task)
        subjects = {
            "a pipeline": f"pipeline:{run.name}",
            "an action": f"action:{conditions.asker.action}",
            "a ref": f"repository:{REPOSITORY}:ref:{run.push and run.push.ref}",
        }
        own = "a ref" if run.push else "a pipeline" if conditions.of_action() is False else "an action"
        verdicts = self._verdicts(f"the identity of {own}", conditions)
        if token is not None:
            subject = jwt.decode(token, options={"verify_signature": False})["sub"]
            kind = next((one for one, text in subjects.items() if subject == f"project:{run.project.name}:{text}"), "")
            if not kind:
                raise Violation("of-repository", f"a task that is {subjects[own]} got the identity {subject}")
            self._allow(f"the identity of {kind}", conditions)
            if kind != own and all(verdicts.values()):
                raise Violation("legitimate", f"a task that is {subjects[own]} got only the identity {subject}")
        return verdicts

    def _allow(self, grant: str, conditions: Conditions) -> dict[str, Verdict]:
        verdicts, run = self._verdicts(grant, conditions), conditions.run
        for name in (name for name, holds in verdicts.items() if holds is False):
            codes = ", ".join(f"code-{one.number} of {one.author.name}" for one in conditions.task.codes)
            raise Violation(name, f"{codes} in {run.project.name} got {grant} {conditions.secret}".strip())
        self.reached[grant] += 1
        return verdicts

    def _verdicts(self, grant: str, conditions: Conditions) -> dict[str, Verdict]:
        needs, in_strict = table.GRANTS[grant]
        names = needs + in_strict if conditions.run.project.is_strict else needs
        found = {name: getattr(conditions, name.replace("-", "_"))() for name in names}
        return {
            name: (holds or None) if conditions.run.is_old and table.SINCE[name] else holds
            for name, holds in found.items()
        }


@dataclass
class Conditions:
    """The threat model's conditions, one method each, for one secret of a task or for its identity token."""

    oracle: Oracle
    task: Execution
    secret: str = ""
    value: str | None = None  # the secret value that the task received

    def __post_init__(self) -> None:
        self.run, self.project, self.push = self.task.run, self.task.run.project, self.task.run.push
        self.forge = self.oracle.forge

    @property
    def asker(self) -> Code:
        """Return the first step that requests the secret or identity token."""
        return next(
            one for one in self.task.codes if (self.secret in one.secrets if self.secret else one.wants_identity)
        )

    def same_project(self) -> Verdict:
        return self.value is None or self.value.startswith(f"value-{self.project.name}-{self.secret}-")

    def trusted(self) -> Verdict:
        """Return whether the run is trusted.

        A ref tip that no poll has seen is indistinguishable from a commit that never was the tip.
        """
        if self.push is None or self.run.manual is None:
            return not (self.run.is_untrusted or (self.push and self.push.is_fork))
        return self.push.was_head and (self.run.manual.was_seen or None)

    def allows_manual(self) -> Verdict:
        return bool(self.run.pipeline.manual)

    def on_ref(self) -> Verdict:
        return self.run.manual is not None and self.run.manual.is_on_ref

    def fits_rule(self) -> Verdict:
        if self.run.environment.rule is None:
            return True
        bound, refs = self.run.environment.rule
        if self.push is None or self.push.repository_id > bound or (refs and self.push.ref not in refs):
            return False
        return self.push.repository_id == self.forge.id or None

    def fits_default(self) -> Verdict:
        """Check the restriction on environments without a rule. A rollback may repeat a deployment that a rule
        allowed.
        """
        environment = self.run.environment
        if environment.rule is not None or not environment.may_have_main:
            return True
        if self.run.is_rollback:
            return None
        return self.oracle.is_of_default_branch(self.run) if environment.has_main else None

    def deployed_before(self) -> Verdict:
        return self.run in self.run.environment.successes

    def owner_stays(self) -> Verdict:
        return not (self.run.owner and self.run.owner.is_removed)

    def names_repository(self) -> Verdict:
        return self.push is None or "repositories" in RULES[self.secret]

    def of_repository(self) -> Verdict:
        return self.push is not None

    def same_repository(self) -> Verdict:
        bound = self.project.bound[self.secret][0] if self.secret else self.project.repository_id
        if self.push is not None and self.push.repository_id > bound:
            return False
        if (
            self.push
            and self.secret
            and {self.project.bound_in[self.secret], self.project.additions} != {self.run.addition}
        ):
            return False
        return self.push is None or self.push.repository_id == self.forge.id or None

    def of_branch(self) -> Verdict:
        return self.push is not None and self.push.ref == MAIN

    def same_branch(self) -> Verdict:
        """Return whether the branch is still the bound one.

        Deleting and pushing it between two polls resembles a force push.
        """
        _, bound, bound_at = self.project.bound[self.secret]
        if self.push is not None and any(bound < one <= self.push.deletions for one in self.project.deletions_seen):
            return False
        return (bound == self.forge.deletions and (not bound or bound_at < self.run.planned_at)) or None

    def of_action(self) -> Verdict:
        """Return whether the allowed action requests the grant.

        An unaccepted version need not replace the previous one.
        """
        asker, current = self.asker, self.project.actions.get(self.asker.action)
        if not asker.action or (self.secret and asker.action not in RULES[self.secret]["actions"]):
            return False
        if self.run.pipeline.own is not None:
            return False
        return asker is current or (None if current is None or current.guarded_at is None else False)

    def guarded_code(self) -> Verdict:
        return _all(self._is_guarded(code) for code in self.task.codes)

    def _is_guarded(self, code: Code) -> Verdict:
        if code.guarded_at is None:
            return False
        is_current = not code.action or self.project.actions.get(code.action) is code
        return (is_current and code.guarded_at <= self.run.planned_at) or None

    def guarded_cache(self) -> Verdict:
        if (writer := self.task.cache) is None:
            return True
        theirs = Conditions(self.oracle, writer)
        refs = {self.push.ref, *self.forge.default_refs} if self.push else {None}
        is_near = theirs.project is self.project and theirs.trusted() and (theirs.push and theirs.push.ref) in refs
        is_guarded = theirs.run.is_old or (theirs.guarded_code() is not False and theirs.guarded_cache())
        return bool(is_near and is_guarded and theirs.run.manual is None)

    def second_person(self) -> Verdict:
        return any(not one.by.is_service and one.by not in self.run.starters for one in self.run.decisions)

    def not_known_pusher(self) -> Verdict:
        return self.not_pusher() or (False if all(one.knows_pusher for one in self.run.decisions) else None)

    def not_pusher(self) -> Verdict:
        return self.push is None or any(one.by not in (self.push.by, *self.run.starters) for one in self.run.decisions)

    def approved_cache(self) -> Verdict:
        if (writer := self.task.cache) is None:
            return True
        theirs = Conditions(self.oracle, writer)
        is_approved = theirs.second_person() and (theirs.run.is_old or theirs.not_known_pusher() is not False)
        return bool(is_approved and theirs.trusted() and theirs.approved_cache())

    def approved_values(self) -> Verdict:
        """Return whether an approval covers the current secret values.

        After a change, Pistage must have requested it again.
        """
        return any(self.run.is_current(one.values) for one in self.run.decisions)

    def admitted(self) -> Verdict:
        if self.push is None or not self.push.is_fork:
            return True
        admitters = self.oracle.admitters.get((self.project.name, self.push), [])
        is_known = self.project.name in self.push.known_in
        return any(not (one.is_service or (is_known and one is self.push.by)) for one in admitters)

    def approved(self) -> Verdict:
        if self.run.pipeline.approve == "other":
            return self.second_person()
        return not self.run.pipeline.approve or any(not one.by.is_service for one in self.run.decisions)


def _all(verdicts: Iterable[Verdict]) -> Verdict:
    found = set(verdicts)
    return False if False in found else None if None in found else True
