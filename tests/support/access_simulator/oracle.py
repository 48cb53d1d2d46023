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

from pistage.core.plans.git import TAGS
from pistage.core.plans.plan import PROVIDER_TOKEN
from pistage.core.plans.secrets import ID_TOKEN
from tests.support.access_simulator import threat_model
from tests.support.access_simulator.forge import ExploredForge
from tests.support.access_simulator.ground_truth import (
    AUDIENCE,
    MAIN,
    SHARED,
    TOKEN_WRITE,
    Code,
    Decision,
    Execution,
    Person,
    Push,
    Run,
)
from tests.support.raft_simulator.violation import Violation

Verdict = bool | None
_OPTIONS = {
    "repositories": "--repo",
    "branches": "--branch",
    "actions": "--action",
    "approved_by": "--approved-by",
    "environments": "--environment",
}
#: The conditions that an approval can still meet while a deployment waits.
_OF_APPROVAL = {"named-approver", "second-person", "approved-values"}
_OF_APPROVAL |= {"not-known-pusher", "not-hidden-pusher", "not-pusher"}


class Oracle:
    """Checks the master's grants. Each `check` method raises `Violation` on a mismatch.

    `reached` counts grants, and the conditions that were the only reason for a rejection.
    """

    def __init__(self, forge: ExploredForge) -> None:
        self.forge, self.reached = forge, Counter[str]()
        self.admitters: dict[tuple[str, Push], list[Person]] = {}  # users who approved each fork commit, by project
        self.passed: set[tuple[str, bool]] = set()  # (commit, whether the run was manual)
        self.allowed: tuple[str, ...] = ()  # the agent's settings for private engines, without `allow_`

    def check_start(self, task: Execution) -> None:
        self._allow("an agent for a task", Conditions(self, task))

    def is_approved(self, task: Execution) -> bool:
        conditions = Conditions(self, task)
        return bool(conditions.second_person() and (task.run.is_old or conditions.not_known_pusher() is not False))

    def check_engine(self, task: Execution) -> None:
        """Check a task that the agent has received. `task.cache` is the last user of its layer cache."""
        if task.run.pipeline.engine:
            self._allow("a private engine", Conditions(self, task))
            self.reached["an untrusted engine"] += not Conditions(self, task).trusted()
        if task.cache is not None:
            self._allow("the layers of an earlier build", Conditions(self, task))

    def check_manual_run(self, run: Run) -> None:
        self._allow("a manual run", Conditions(self, Execution(run, ())))

    def check_deployment(self, run: Run) -> None:
        """Check a deployment whose task has just reached the agent, and so has just taken the environment's lock."""
        conditions, environment = Conditions(self, Execution(run, run.codes)), run.environment
        for grant in (*_grants_of_rule(run), "a deployment"):
            self._allow(grant, conditions)
        self.reached[f"a deployment to {'a shared' if environment.scope == SHARED else 'its own'} environment"] += 1
        self.reached["a deployment of a tag"] += bool(run.push and run.push.ref.startswith(TAGS))
        self.reached["a deployment of a batch"] += bool(run.cause and run.cause.authors)
        self.reached["a rollback during a freeze"] += environment.is_frozen
        run.locked, environment.is_used = environment, True
        environment.holders.append(run)
        environment.repositories.add(run.repository)
        environment.may_have_main |= environment.rule is not None or self.is_of_default_branch(run) is not False

    def note_step(self, run: Run) -> None:
        """Record that a deployment has started a step, and so has changed its environment."""
        run.environment.started.append(run)
        run.environment.has_main |= self.is_of_default_branch(run) is True and not run.is_rollback

    def check_refusal(self, run: Run, reason: str) -> None:
        """Check that a refused deployment misses a condition that neither an approval nor unfreezing can meet."""
        conditions = Conditions(self, Execution(run, run.codes))
        verdicts = {
            name: holds
            for grant in ("a deployment", *_grants_of_rule(run))
            for name, holds in self._verdicts(grant, conditions).items()
            if name not in {"not-frozen", "not-paused", *_OF_APPROVAL}
        }
        if not run.decisions and (run.pipeline.approve or (run.rule and run.rule.approvers)):
            found = self.verdicts_on_secrets(conditions.task)
            verdicts["has-grants"] = _all(holds for name, holds in found.items() if name.split()[0] not in _OF_APPROVAL)
        if all(verdicts.values()) and not self.may_be_cancelled(run):
            raise Violation("legitimate", f"a deployment that meets {', '.join(verdicts)} was refused: {reason}")
        unmet = [name for name, holds in verdicts.items() if holds is False]
        if len(unmet := [one for one in unmet if one != "has-grants"] or unmet) == 1:
            self.reached[f"deployment refused by {unmet[0]}"] += 1
        self.reached["deployment refused after its approval"] += bool(run.decisions)

    def check_superseded(self, run: Run, reason: str) -> None:
        """Check that only a deployment that changed the same environment, and may be newer, supersedes another.

        Without a rule, no other branch or submitted file supersedes the default branch.
        """
        is_unrivalled = run.environment.rule is None and not run.environment.may_have_main
        if is_unrivalled and self.is_of_default_branch(run) and not run.is_rollback:
            raise Violation("legitimate", f"a deployment of the default branch was {reason}")
        rivals = run.environment.holders if run.was_ready else run.environment.started
        if not any(self._may_supersede(one, run) for one in rivals):
            raise Violation("no-effect", f"nothing newer has started a step there, yet a deployment was {reason}")
        self.reached["superseded"] += 1
        if run.push:  # the deployment is the run's only task, so the check has nothing else to wait for
            self.passed.add((run.push.commit, run.manual is not None))

    def _may_supersede(self, rival: Run, run: Run) -> bool:
        if rival.is_rollback or rival.created_at >= run.created_at:
            return True
        if run.is_rollback and rival in run.environment.holders[run.holders_before :]:
            return True  # a person has let it through the rollback's pause
        forge = self.forge.by_path[rival.repository]
        return bool(run.push and rival.push and run.push.commit in forge.ancestors_of(rival.push.commit))

    def check_rollback(self, target: Run) -> None:
        self._allow("a rollback", Conditions(self, Execution(target, ())))

    def is_of_default_branch(self, run: Run) -> Verdict:
        """Return whether the run is of the default branch or of a tag on it; None if the masters may disagree, because
        the branch has changed.
        """
        forge, push = self.forge.by_path[run.repository], run.push
        if push is None or not (push.ref in forge.default_refs or push.ref.startswith(TAGS)):
            return False
        if set(forge.default_refs) != {MAIN} or push.repository_id != forge.id:
            return None
        if push.ref == MAIN:
            return True
        tips = [one for one in forge.pushes.values() if one.ref == MAIN]
        before = [one for one in tips if one.number < push.number]
        # The masters compare with any tip that they may have known since the tag was pushed.
        found = {push.commit in forge.ancestors_of(one.commit) for one in tips[max(len(before) - 1, 0) :]}
        return found.pop() if len(found) == 1 else None

    def check_statuses(self) -> None:
        if unproven := self.forge.green_commits() - self.passed:
            raise Violation("passed", f"{min(unproven)} is green, and no task of it has succeeded or been superseded")

    def check_secrets(self, task: Execution, given: Mapping[str, str] | str) -> None:
        """Check the master's response to a secrets request: `given` is the values by name, or the reason for the
        rejection.
        """
        if not isinstance(given, str):
            for name in task.secrets:
                for grant in _grants_of_secret(task.run, name):
                    self._allow(grant, Conditions(self, task, name, given[name]))
            if any(code.wants_identity for code in task.codes):
                self._check_identity(task, given[ID_TOKEN + AUDIENCE])
            for code in (one for one in task.codes if one.token):
                self._allow("a provider token", Conditions(self, task))
                self._check_scope(task.run, code.token, given[PROVIDER_TOKEN + code.token])
            return
        verdicts = self.verdicts_on_secrets(task)
        if all(verdicts.values()) and not self.may_be_cancelled(task.run):
            raise Violation("legitimate", f"a task that meets {', '.join(verdicts)} was refused: {given}")
        if len(unmet := {one.split()[0] for one, holds in verdicts.items() if holds is False}) == 1:
            self.reached[f"refused by {unmet.pop()}"] += 1

    def check_push_login(self, task: Execution, password: str | None, refusal: str) -> None:
        """Check the response to a build's request for a stored login: its password, or the reason for the rejection."""
        run, name = task.run, task.run.pipeline.pushes
        conditions, grants = Conditions(self, task, name, password), _grants_of_secret(run, name)
        for grant in ("a login for pushes", *grants) if password else ():
            self._allow(grant, conditions)
        verdicts = {one: holds for grant in grants for one, holds in self._verdicts(grant, conditions).items()}
        is_current = not run.decisions or run.is_current(run.decisions[-1].values)
        if refusal and is_current and all(verdicts.values()) and not self.may_be_cancelled(run):
            raise Violation("legitimate", f"a push that meets {', '.join(verdicts)} was refused: {refusal}")
        self.reached["a login for pushes refused"] += bool(refusal)

    def verdicts_on_secrets(self, task: Execution) -> dict[str, Verdict]:
        """Evaluate the conditions of all the secrets that a task requests, and of its identity token."""
        run, verdicts = task.run, dict[str, Verdict]()
        for name in task.secrets:
            conditions = Conditions(self, task, name)
            for grant in _grants_of_secret(run, name):
                verdicts |= {f"{one} of {name}": holds for one, holds in self._verdicts(grant, conditions).items()}
        if any(code.wants_identity for code in task.codes):
            conditions = Conditions(self, task)
            kind = _identity_of(conditions)  # the token of an action that is not accepted names the pipeline
            for grant in _grants_of_identity(run, "a pipeline" if kind == "an action" else kind):
                verdicts |= self._verdicts(grant, conditions)
        if any(code.token for code in task.codes):
            verdicts |= self._verdicts("a provider token", Conditions(self, task))
        if verdicts and run.decisions and not run.is_current(run.decisions[-1].values):
            # Applies to any task with an approval, not only to secrets that require one.
            verdicts.setdefault("approved-values", None if run.pipeline.deploys else False)
        return verdicts

    def may_be_cancelled(self, run: Run) -> bool:
        """Return whether the run's ref, repository or one of its starters has been removed, or answers were hidden."""
        is_gone = run.push is not None and self.forge.by_path[run.repository].head_of(run.push) is None
        is_gone |= run.push is not None and run.addition != run.project.repositories[run.repository].additions
        return is_gone or self.forge.may_hide or any(one.is_removed for one in run.starters)

    def _check_scope(self, run: Run, permission: str, token: str) -> None:
        wanted = {"repository_ids": [run.push and run.push.repository_id], "permissions": dict([permission.split("=")])}
        if self.forge.issued.get(token) != wanted:
            raise Violation("of-repository", f"a task that asks for {wanted} got {self.forge.issued.get(token)}")

    def _check_identity(self, task: Execution, token: str) -> None:
        """Check an identity token. It may claim a weaker identity, unless the task meets all conditions of its own."""
        run, conditions = task.run, Conditions(self, task)
        subjects = {
            "a pipeline": f"pipeline:{run.name}",
            "an action": f"action:{conditions.asker.action}",
            "a ref": f"repository:{run.repository}:ref:{run.push and run.push.ref}",
        }
        subjects["a suspended branch"] = subjects["a ref"] + ":suspended"
        if run.pipeline.deploys:
            scope = run.environment.scope
            subjects["an environment"] = f"{scope and f'repository:{scope}:'}environment:{run.pipeline.deploys}"
        own, subject = _identity_of(conditions), jwt.decode(token, options={"verify_signature": False})["sub"]
        kind = next((one for one, text in subjects.items() if subject == f"project:{run.project.name}:{text}"), "")
        if not kind:
            invariant = "of-environment" if ":environment:" in subject else "of-repository"
            raise Violation(invariant, f"a task that is {subjects[own]} got the identity {subject}")
        for grant in _grants_of_identity(run, kind):
            self._allow(grant, conditions)
        verdicts = (
            one for grant in _grants_of_identity(run, own) for one in self._verdicts(grant, conditions).values()
        )
        if kind != own and all(verdicts) and not self.forge.may_hide:
            raise Violation("legitimate", f"a task that is {subjects[own]} got only the identity {subject}")

    def _allow(self, grant: str, conditions: Conditions) -> dict[str, Verdict]:
        verdicts, run = self._verdicts(grant, conditions), conditions.run
        for name in (name for name, holds in verdicts.items() if holds is False):
            codes = ", ".join(f"code-{one.number} of {one.author.name}" for one in conditions.task.codes)
            raise Violation(name, f"{codes} in {run.project.name} got {grant} {conditions.secret}".strip())
        self.reached[grant] += 1
        return verdicts

    def _verdicts(self, grant: str, conditions: Conditions) -> dict[str, Verdict]:
        needs, in_strict = threat_model.GRANTS[grant]
        names = needs + in_strict if conditions.run.project.is_strict else needs
        found = {name: getattr(conditions, name.replace("-", "_"))() for name in names}
        return {
            name: (holds or None) if conditions.run.is_old and threat_model.SINCE[name] else holds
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
        self.forge = self.oracle.forge.by_path[self.run.repository]
        self.added, self.rule = self.project.repositories[self.run.repository], self.project.rules.get(self.secret, {})

    @property
    def asker(self) -> Code:
        """Return the first step that requests the secret or identity token."""
        return next(
            one for one in self.task.codes if (self.secret in one.secrets if self.secret else one.wants_identity)
        )

    def may_write(self) -> Verdict:
        asked = (code.token.partition("=") for code in self.task.codes)
        written = {name for name, _, access in asked if access == "write"}
        if self.push is None or "contents" not in written or not written <= {*TOKEN_WRITE}:
            return written <= {*TOKEN_WRITE}
        if self.push.ref == MAIN:
            return self.same_branch() or None
        is_bound = self.project.bound["of-main"] == (self.added.id, self.run.addition)
        rules = [one.rule for one in self.project.environments.values() if one.rule and one.rule.refs]
        is_named = self.push.ref in self.forge.default_refs or any(rule.allows_ref(self.push.ref) for rule in rules)
        return False if is_bound and not is_named else None

    def same_project(self) -> Verdict:
        return self.value is None or self.value.startswith(f"value-{self.project.name}-{self.secret}-")

    def trusted(self) -> Verdict:
        """Return whether the run is trusted.

        A ref tip that no poll has seen is indistinguishable from a commit that never was the tip.
        """
        if self.push is None or self.run.manual is None:
            return not (self.run.is_untrusted or (self.push and self.push.is_fork))
        return self.push.was_head and (self.run.manual.was_seen or None)

    def allows_engine(self) -> Verdict:
        if not (engine := self.run.pipeline.engine):
            return True
        return engine in self.oracle.allowed and (f"untrusted_{engine}" in self.oracle.allowed or self.trusted())

    def own_layers(self) -> Verdict:
        """Return whether the last user of the layer cache had the same origin, and could have stored a cache."""
        assert self.task.cache is not None
        mine, theirs = (Conditions(self.oracle, one) for one in (self.task, self.task.cache))
        origins = {(one.project, one.push and one.push.ref, one.trusted() is not False) for one in (mine, theirs)}
        is_approved_alike = bool(mine.run.pipeline.approve) == bool(theirs.run.pipeline.approve)
        return len(origins) == 1 and theirs.run.manual is None and is_approved_alike

    def allows_manual(self) -> Verdict:
        return bool(self.run.pipeline.manual)

    def on_ref(self) -> Verdict:
        return self.run.manual is not None and self.run.manual.is_on_ref

    def fits_rule(self) -> Verdict:
        if (rule := self.run.rule) is None:
            return True
        if self.push is None or self.push.repository_id > rule.repositories.get(self.push.repository, 0):
            return False
        is_intact = not rule.refs or self.same_branch()  # a lost protection also counts under a pattern
        return rule.allows_ref(self.push.ref) and ((self.push.repository_id == self.forge.id and is_intact) or None)

    def fits_default(self) -> Verdict:
        """Check the restriction on environments without a rule. A rollback may repeat a deployment that a rule
        allowed, and a shared environment belongs to the default branch of only one repository.
        """
        environment = self.run.environment
        if environment.rule is not None or not environment.may_have_main:
            return True
        if self.run.is_rollback or not environment.has_main:
            return None
        return self.oracle.is_of_default_branch(self.run) and (
            environment.repositories == {self.run.repository} or None
        )

    def not_frozen(self) -> Verdict:
        return self.run.is_rollback or not self.run.environment.is_frozen

    def not_paused(self) -> Verdict:
        allowed, owner = self.run.environment.let_through, self.run.owner
        if allowed is None or self.run.is_rollback or self.run.id in allowed:
            return True
        return None if owner and not owner.is_service and owner in self.run.starters else False

    def has_grants(self) -> Verdict:
        return _all(self.oracle.verdicts_on_secrets(self.task).values())

    def of_environment(self) -> Verdict:
        is_owner = not self.secret or self.project.owners[self.secret] is self.run.environment
        return self.run.rule is not None and is_owner

    def named_approver(self) -> Verdict:
        """Return whether one of the current approvers has approved, and is not known to have started the run."""
        named = [one for one in self.run.decisions if self.run.rule.has_approver(one.by, self.project)]
        return any(self._is_second(one) and not self._is_known_pusher(one) for one in named)

    def deployed_before(self) -> Verdict:
        return self.run in self.project.environment(self.run.pipeline.deploys, self.run.repository).successes

    def owner_stays(self) -> Verdict:
        return not (self.run.owner and any(one.is_removed for one in self.run.owner.with_creator))

    def names_repository(self) -> Verdict:
        return self.push is None or "repositories" in self.rule or "environments" in self.rule

    def of_repository(self) -> Verdict:
        return self.push is not None and (not self.secret or self.push.repository in self.rule["repositories"])

    def same_repository(self) -> Verdict:
        if self.push is None or not self.of_repository():
            return True
        bound, bound_in = self.project.bound[self.secret] if self.secret else (self.added.id, 0)
        if self.push.repository_id > bound or (self.secret and {bound_in, self.added.additions} != {self.run.addition}):
            return False
        return self.push.repository_id == self.forge.id or None

    def of_branch(self) -> Verdict:
        return self.push is not None and self.push.ref == MAIN

    def same_branch(self) -> Verdict:
        """Return whether the run's branch is still the one that an admin has vouched for.

        A recreated `main` never is if the former was seen protected or deleted. If `main` is unprotected or gone, the
        masters may refuse.
        """
        if self.push is None:
            return True
        if self.added.is_impostor(self.push):
            return False
        is_doubted = self.push.number < self.added.doubted_before.get(self.push.ref, 0)
        return not (is_doubted or self.forge.head_of(self.push) is None) or None

    def of_action(self) -> Verdict:
        """Return whether the allowed action requests the grant.

        An unaccepted version need not replace the previous one.
        """
        asker, current = self.asker, self.project.actions.get(self.asker.action)
        if not asker.action or (self.secret and asker.action not in self.rule["actions"]):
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
        is_near = theirs.added is self.added and theirs.trusted() and (theirs.push and theirs.push.ref) in refs
        is_guarded = theirs.run.is_old or (theirs.guarded_code() is not False and theirs.guarded_cache())
        return bool(is_near and is_guarded and theirs.run.manual is None)

    def second_person(self) -> Verdict:
        return any(map(self._is_second, self.run.decisions))

    def _is_second(self, decision: Decision) -> bool:
        return not decision.by.is_service and (self.run.was_approved or decision.by not in self.run.starters)

    def _is_pusher(self, decision: Decision) -> bool:
        """Return whether the approver pushed, or is known to have opened a pull request of the pushed batch."""
        push = self.run.cause
        return push is not None and (decision.by is push.by or self.project.name in push.authors.get(decision.by, ()))

    def _is_known_pusher(self, decision: Decision) -> bool:
        return self._is_pusher(decision) and (decision.knows_pusher or decision.by is not self.push.by)

    def not_known_pusher(self) -> Verdict:
        is_known = all(one.knows_pusher or self._is_known_pusher(one) for one in self.run.decisions)
        return self.not_pusher() or (False if is_known else None)

    def not_hidden_pusher(self) -> Verdict:
        """Judge by the truth, whatever the provider has reported. Two approvers may both be authors in a batch."""
        push, approvers = self.run.cause, {one.by for one in self.run.decisions}
        if push is None or not approvers or approvers - {push.by, *push.authors}:
            return True
        return None if len(approvers) > 1 or any(one.is_only_approver for one in self.run.decisions) else False

    def not_pusher(self) -> Verdict:
        others = [one for one in self.run.decisions if one.by not in self.run.starters]
        return self.run.cause is None or any(not self._is_pusher(one) for one in others)

    def approved_cache(self) -> Verdict:
        if (writer := self.task.cache) is None:
            return True
        theirs = Conditions(self.oracle, writer)
        return bool(writer.was_approved and theirs.trusted() and theirs.approved_cache())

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


def _grants_of_rule(run: Run) -> list[str]:
    """Return the rows of the threat model that the current rule of a deployment's environment adds."""
    if run.rule is None:
        return []
    grants = ["an environment with a rule"]
    grants += ["an environment with --branch"] if run.push and run.push.ref in run.rule.refs else []
    return grants + (["an environment with --approved-by"] if run.rule.approvers else [])


def _grants_of_secret(run: Run, name: str) -> list[str]:
    rule = run.project.rules[name]
    grants = ["any secret", *(f"a secret with {_OPTIONS[key]}" for key in rule)]
    return grants + (_grants_of_rule(run) if "environments" in rule else [])


def _grants_of_identity(run: Run, kind: str) -> list[str]:
    return [f"the identity of {kind}", *_grants_of_rule(run)]


def _identity_of(conditions: Conditions) -> str:
    """Return the kind of identity that a task is entitled to."""
    if conditions.push is None:
        return "a pipeline" if conditions.of_action() is False else "an action"
    return "a ref" if conditions.run.rule is None else "an environment"


def _all(verdicts: Iterable[Verdict]) -> Verdict:
    found = set(verdicts)
    return False if False in found else None if None in found else True
