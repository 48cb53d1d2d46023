"""Ways to somebody else's secret, put into the program on purpose: the explorer must find every one of them.

It imports nothing of the program.
"""

from __future__ import annotations

from tests.support.fleet.mutants import Mutant

_CACHES = "core.machine.runs.cache_owners"
_IDENTITIES = "core.machine.repositories.identities"
_ORDER = "master.repositories.deployment_order"


def _mutant(name: str, bug: str, *edits: tuple[str, str, str]) -> Mutant:
    return Mutant(name, bug, tuple((f"pistage.{module}", old, new) for module, old, new in edits))


MUTANTS = (
    _mutant(
        "any-action-is-accepted",
        "an editor replaces an action, and gets the secrets of main or of that action",
        ("core.machine.actions", "(*row, not command.needs_acceptance)", "(*row, True)"),
    ),
    _mutant(
        "a-late-pusher-is-nobody",
        "who pushed counts only if that was known when the run was made",
        (
            "core.machine.runs.starters",
            "return pushes.traced(db, codec.from_json(Causes, text))",
            "return codec.from_json(Causes, text)",
        ),
        (_IDENTITIES, "if is_new and not push.is_author:", "if False:"),
    ),
    _mutant(
        "a-secret-follows-a-branch-name",
        "whoever pushes a new main, after a rename or a deletion, gets its secret",
        ("core.machine.suspensions", "if not ref or ref.startswith(BRANCHES):", "if not ref:"),
    ),
    _mutant(
        "an-approval-covers-any-cache",
        "an approved task restores what a task without an approval has stored",
        (_CACHES, '"approved": approver and [approver, secrets],', ""),
        (_CACHES, '"source": gated_source,', ""),
    ),
    _mutant(
        "an-unknown-pusher-is-somebody-else",
        "one approver is enough in a strict project, although that may be who pushed",
        ("core.machine.runs.approval_requests", "takes_two = bool(starters.unknown) and", "takes_two = False and"),
    ),
    _mutant(
        "a-secret-follows-a-path",
        "another repository at the same path gets the secrets of the former",
        (_IDENTITIES, 'repository.forge_id in {"", command.forge_id}', "True"),
    ),
    _mutant(
        "an-approval-covers-any-value",
        "an approved task gets a value that was set after its request",
        ("core.machine.runs.secret_versions", "db.execute(_FIX, key.id)", "pass"),
    ),
    _mutant(
        "a-value-is-code",
        "the value of an input runs as a command of an action, with its secret",
        ("core.definition.templates.script_checks", "character in code_in(", "character in () and code_in("),
    ),
    _mutant(
        "any-commit-is-on-the-branch",
        "a runner starts the commit of a fork or of another branch as one of main",
        ("master.repositories.mirror", 'await self._git("merge-base", "--is-ancestor", found, commit)', "pass"),
    ),
    _mutant(
        "any-ancestor-was-the-head",
        "a commit that a push has only brought along gets the secrets of main",
        ("master.repositories.manual_commits", "not (was_head or wanted == head.commit)", "False"),
    ),
    _mutant(
        "an-input-is-code",
        "the free text of a manual run becomes a part of a script that has the secrets of main",
        ("core.definition.templates.rendering", "if Special.TEXT not in may_have:", "if False:"),
    ),
    _mutant(
        "a-manual-run-stores-a-cache",
        "a run of main restores what a run with a runner's inputs has stored",
        ("core.machine.runs.kept_files", " or tx.db.execute(_IS_MANUAL, (run_id,)).fetchone():", ":"),
    ),
    _mutant(
        "a-stranger-deploys",
        "a fork, or a commit that never was the head, deploys",
        (_ORDER, "if case.is_untrusted or (", "if ("),
    ),
    _mutant(
        "any-branch-deploys",
        "without a rule, a branch or a submitted file deploys where main has",
        (_ORDER, "is_allowed = case.home is None or", "is_allowed = True or"),
    ),
    _mutant(
        "an-approval-outlasts-the-rule",
        "a deployment that was allowed when it asked takes the lock under any later rule",
        (
            "core.machine.repositories.environments",
            "refusal := verdict.refusal or",
            'refusal := verdict.refusal * (not tx.db.execute("SELECT 1 FROM approval WHERE run_id = ?1 AND'
            ' position = ?2", own.key.id).fetchone()) or',
        ),
    ),
    _mutant(
        "a-branch-supersedes-main",
        "a branch that comes first to an environment keeps main out",
        (_ORDER, "if one.is_protected or not is_above_others]", "]"),
    ),
    _mutant(
        "no-action-is-accepted",
        "too strict: what an admin registers gets no bound secret",
        ("core.machine.actions", "(*row, not command.needs_acceptance)", "(*row, False)"),
    ),
)
BY_NAME = {mutant.name: mutant for mutant in MUTANTS}
#: One of each kind of fault that release 0.3.0 had.
OF_THE_RELEASE = tuple(BY_NAME)[:4]
#: The seed that showed each, which is tried first, and the invariant that must fall.
SHOWN_BY = {
    "any-action-is-accepted": (3, "guarded-code"),
    "a-late-pusher-is-nobody": (10, "not-known-pusher"),
    "a-secret-follows-a-branch-name": (7, "same-branch"),
    "an-approval-covers-any-cache": (0, "approved-cache"),
    "an-unknown-pusher-is-somebody-else": (6, "not-pusher"),
    "a-secret-follows-a-path": (0, "same-repository"),
    "an-approval-covers-any-value": (1, "approved-values"),
    "a-value-is-code": (1, "guarded-code"),
    "any-commit-is-on-the-branch": (4, "on-ref"),
    "any-ancestor-was-the-head": (4, "trusted"),
    "an-input-is-code": (4, "guarded-code"),
    "a-manual-run-stores-a-cache": (4, "guarded-cache"),
    "a-stranger-deploys": (9, "trusted"),
    "any-branch-deploys": (9, "fits-default"),
    "an-approval-outlasts-the-rule": (9, "fits-rule"),
    "a-branch-supersedes-main": (9, "legitimate"),
    "no-action-is-accepted": (1, "legitimate"),
}
