"""Mutants: deliberate access control bugs, such as leaked secrets. The access simulator must detect each one.

This module imports nothing from Pistage.
"""

from __future__ import annotations

from tests.support.scheduler_simulator.mutants import Mutant

_ASSIGNMENTS = "master.state.queries.assignment_queries"
_CACHES = "core.machine.runs.cache_owners"
_IDENTITIES = "core.machine.repositories.identities"
_INPUTS = "master.reuse.inputs"
_MERGES = "master.reuse.merges"
_RESULTS = "core.machine.task_results"
_SECRETS = "master.secrets.attempt_secrets"
_CLAIMS = "master.secrets.id_token_claims"
_OF_ENVIRONMENT = "master.secrets.environment_grants"
_REQUESTS = "core.machine.runs.approval_requests"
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
            "core.machine.runs.initiators",
            "return pushes.trace_causes(db, codec.from_json(Causes, text))",
            "return codec.from_json(Causes, text)",
        ),
        (_IDENTITIES, "if is_new and not push.is_author:", "if False:"),
    ),
    _mutant(
        "a-secret-follows-a-branch-name",
        "whoever pushes a new main, after a rename or a deletion, gets its secret",
        ("core.machine.suspensions", "if not ref or ref.startswith(BRANCHES):", "if not ref:"),
        ("core.machine.suspensions", "    if is_protected:", "    if True:"),
    ),
    _mutant(
        "an-approval-covers-any-cache",
        "an approved task restores what a task without an approval has stored",
        (_CACHES, '"approved": approver and [approver, secrets],', ""),
        (_CACHES, '"source": gated_source,', ""),
    ),
    _mutant(
        "a-push-login-has-no-rule",
        "any trusted run pushes with a login that is only for main, or that needs an approval",
        ("master.secrets.registries", "await refuse_unless_for_attempt(snapshot, attempt, name, found.rule)", "pass"),
    ),
    _mutant(
        "an-unknown-pusher-is-somebody-else",
        "one approver is enough, although that may be who pushed",
        (_REQUESTS, "takes_two = bool(starters.unknown) and", "takes_two = False and"),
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
        ("core.definition.templates.script_injection", "character in code_in(", "character in () and code_in("),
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
        ("core.definition.templates.rendering", "if SpecialValues.TEXT not in may_have:", "if False:"),
    ),
    _mutant(
        "a-manual-run-stores-a-cache",
        "a run of main restores what a run with a runner's inputs has stored",
        ("core.machine.runs.artifacts_and_caches", " or tx.db.execute(_IS_MANUAL, (run_id,)).fetchone():", ":"),
    ),
    _mutant(
        "a-stranger-deploys",
        "a fork, or a commit that never was the head, deploys",
        (_ORDER, "if case.is_untrusted:", "if False:"),
    ),
    _mutant(
        "any-branch-deploys",
        "without a rule, a branch or a submitted file deploys where main has",
        (_ORDER, "if case.home is None:", "if True:"),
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
        (_ORDER, "if is_protected and not has_rule:", "if False:"),
    ),
    _mutant(
        "no-action-is-accepted",
        "too strict: what an admin registers gets no bound secret",
        ("core.machine.actions", "(*row, not command.needs_acceptance)", "(*row, False)"),
    ),
)
_READ_REFS = "AND result.ref IN (IIF("
_READ_REPOSITORY = "AND result.repository_id = COALESCE({_HOME}, '')"
_WRITTEN_REF = "IIF(run.repository_id IS NULL, '', run.git_ref),"
_TRUSTED_ONLY = " AND run.is_untrusted IS NULL"
#: Mutants that only histories with `reuse` detect. Where two checks are redundant, the mutant removes both.
_REUSE_MUTANTS = (
    _mutant(
        "a-closed-pull-is-merged",
        "main accepts the result of a rejected pull request",
        ("master.repositories.forges.common", "return self.merged_at and (", "return ("),
    ),
    _mutant(
        "any-base-is-main",
        "main accepts what was merged elsewhere",
        (_MERGES, " or about.base != self._repository.default_branch", ""),
    ),
    _mutant(
        "a-merged-fork-leaves-a-result",
        "main accepts the result of a fork",
        (_RESULTS, _TRUSTED_ONLY, ""),
        (_MERGES, " or about.is_fork", ""),
    ),
    _mutant(
        "any-head-is-merged",
        "main accepts a force-pushed head's result",
        (_MERGES, "if await history.is_ancestor(commit, ", "if bool(commit) or bool("),
    ),
    _mutant(
        "a-merge-cleans-a-cache",
        "main accepts a result that a discarded commit's cache has shaped",
        (_RESULTS, "(head.may_have_caches OR ", "("),
    ),
    _mutant(
        "a-result-is-for-any-ref",
        "main reuses the result of a branch",
        (_RESULTS, _READ_REFS, "AND result.ref IN (IIF(result.ref LIKE 'refs/heads/%', result.ref, ''), IIF("),
    ),
    _mutant(
        "a-tag-is-its-branch",
        "main reuses the result of a tag that is called main",
        (_RESULTS, _WRITTEN_REF, _WRITTEN_REF.replace("run.git_ref", "REPLACE(run.git_ref, '/tags/', '/heads/')")),
    ),
    _mutant(
        "a-pull-request-writes-to-main",
        "main reuses the result of a pull request",
        (_RESULTS, _WRITTEN_REF, f"IIF(run.git_ref LIKE 'refs/pull/%', 'refs/heads/main', {_WRITTEN_REF[:-1]}),"),
    ),
    _mutant("a-stranger-leaves-a-result", "an untrusted success is kept", (_RESULTS, _TRUSTED_ONLY, "")),
    _mutant(
        "a-stranger-removes-a-result",
        "the failure of a fork makes main run again",
        (_RESULTS, _TRUSTED_ONLY, ""),
        (
            _RESULTS,
            "run.name, run.debugged IS NULL AND",
            "run.name, run.is_untrusted IS NULL AND run.debugged IS NULL AND",
        ),
    ),
    _mutant(
        "a-stranger-shapes-a-result",
        "a result is made with the cache of an untrusted run",
        (_CACHES, "    task = json.loads(spec)", "    task, is_untrusted = json.loads(spec), None"),
    ),
    _mutant(
        "a-result-follows-a-name",
        "main reuses the result of a submitted run with its name",
        (_INPUTS, ", owner.repository_id, str(self._run.git is None))", ")"),
        (_RESULTS, _READ_REPOSITORY, "AND result.repository_id IN ('', reader.repository_id)"),
        (_RESULTS, _READ_REFS, "AND result.ref IN ('', IIF("),
    ),
    _mutant(
        "a-result-outlasts-its-repository",
        "a repository that is added again has the results of the former",
        (_INPUTS, " owner.repository_id,", ""),
        (_RESULTS, _READ_REPOSITORY, ""),
        ("core.machine.repositories.setup", '"DELETE FROM task_result WHERE repository_id = ?",', ""),
    ),
    _mutant(
        "a-result-is-for-any-project",
        "a run reuses the result of another project",
        (_INPUTS, "scope=(owner.project, ", "scope=("),
        (_RESULTS, " AND source.project = reader.project", ""),
    ),
    _mutant(
        "a-shell-leaves-a-result",
        "main reuses what an editor has made in a shell",
        (_RESULTS, "run.name, run.debugged IS NULL AND", "run.name,"),
        (_RESULTS, " AND source.debugged IS NULL", ""),
    ),
    _mutant(
        "a-pause-leaves-a-result",
        "main reuses a task that failed and was resumed",
        (_RESULTS, "AND hold.task = task.name)", "AND 0)"),
    ),
    _mutant(
        "a-failure-leaves-a-result",
        "a task that failed is reused",
        (_RESULTS, "if state is not State.SUCCEEDED or not may_leave or", "if"),
        (_RESULTS, "if state is State.FAILED or has_failed_step or ", "if "),
    ),
    _mutant(
        "a-look-alike-is-the-action",
        "a registered action reuses the result of an editor's definition with its name",
        (_INPUTS, " owner.action,", ""),
    ),
    _mutant(
        "any-action-shapes-a-result",
        "a result of main is made with the cache of an action that no admin has accepted",
        (_CACHES, '"unaccepted": influencing_actions(unaccepted, task["name"]),', ""),
    ),
    _mutant(
        "a-deleted-action-is-any-pipeline",
        "an editor deletes an action, whose running task then restores the cache of a look-alike",
        (_CACHES, '"run": doubted_run,', ""),
    ),
    _mutant(
        "an-impostor-is-the-repository",
        "main reuses what another repository has made at its address",
        (_CACHES, "AND standing != 'same')", "AND 0)"),
    ),
    _mutant(
        "a-result-is-for-any-input",
        "a push reuses the result of a manual run with a runner's input",
        ("core.reuse.keys", '{"the parameter {}": "name value"}', '{"the parameter {}": "name"}'),
    ),
    _mutant(
        "a-hit-is-for-any-branch",
        "a branch reuses what main has made with a secret that is bound to main",
        (_SECRETS, "agents=())", "agents=(), branches=())"),
    ),
    _mutant(
        "a-hit-is-for-strangers",
        "a fork reuses what main has made with a secret",
        (_SECRETS, "agents=())", "agents=(), allows_untrusted=True)"),
    ),
    _mutant(
        "a-hit-ignores-a-suspension",
        "a new main reuses what the former has made with its secret",
        (
            "master.secrets.repository_grants",
            "await refuse_if_suspended(snapshot, run, what,",
            '"info" in run.keys() and await refuse_if_suspended(snapshot, run, what,',
        ),
        (_IDENTITIES, "task_results.forget_reusable(tx, repository.id, ref)", "pass"),
    ),
    _mutant(
        "a-result-outlasts-its-secret",
        "a result that was made with a former value is reused",
        (_INPUTS, "{name: known[name][0] for", '{name: "" for'),
    ),
)
#: Mutants that the histories of `environment_world` detect.
_ENVIRONMENT_MUTANTS = (
    _mutant(
        "an-identity-follows-a-branch-name",
        "whoever pushes a new main gets identity tokens with its subject",
        (_CLAIMS, "else await branch_suffix(snapshot, row)", 'else ""'),
    ),
    _mutant(
        "silence-confirms-a-move",
        "a main that was recreated between two polls keeps its rights if the provider reports no deletion",
        ("core.machine.suspensions", "    if is_protected:", "    if True:"),
    ),
    _mutant(
        "the-lock-precedes-the-grants",
        "a deployment or a rollback that will be denied its secret takes the environment",
        ("master.repositories.deployer", "if refusal := await self._refusal_of_grants(case):", "if refusal := None:"),
    ),
    _mutant(
        "any-attempt-is-a-deployment",
        "a task that started no step becomes the current deployment, and supersedes others",
        (
            "core.machine.deployments.results",
            "HAS_STARTED if environment_scopes.is_scoped(db) else _HAS_RUN",
            "_HAS_RUN",
        ),
    ),
    _mutant(
        "the-file-decides-on-approval",
        "an old commit without `approve` deploys without the environment's approvers",
        (_REQUESTS, "(task.approval is None and not approvers)", "task.approval is None"),
    ),
    _mutant(
        "a-secret-needs-no-deployment",
        "an old commit without `deploys` gets the environment's secret without approval or lock",
        (_SECRETS, "    if rule.environments:\n", "    if rule.environments and target:\n"),
    ),
    _mutant(
        "a-deployment-has-the-subject-of-a-test",
        "an approved deployment has the same token subject as any task of its branch",
        (_CLAIMS, "if target.rule.owns_subject:", "if False:"),
    ),
    _mutant(
        "a-secret-follows-an-environment-name",
        "a recreated environment, or that of another repository, gets the secret",
        (_OF_ENVIRONMENT, "elif target.identity not in rule.environment_ids:", "elif False:"),
    ),
    _mutant(
        "a-batch-is-its-last-commit",
        "the author of a pull request approves the push of a merge queue that contains it",
        ("core.machine.push_attribution", "if span.commits:", "if False:"),
    ),
    _mutant(
        "a-token-hides-its-creator",
        "an admin approves a run that they started with a service account's token",
        ("core.machine.runs.initiators", "*credential_holders(owner, known_by), *json", "owner, *json"),
    ),
)
_ENGINE_MUTANTS = (
    _mutant(
        "one-permission-covers-forks",
        "a fork gets a privileged container on an agent that allows it only for trusted runs",
        ("core.demand", "elif demand.is_untrusted and _IF_UNTRUSTED", "elif False and _IF_UNTRUSTED"),
    ),
    _mutant(
        "layers-belong-to-a-pipeline",
        "a fork or another branch writes to the layer cache of main",
        (_ASSIGNMENTS, "asdict(cache_owner(tuple(about)))", "about[0], about[1]"),
    ),
)
_VALUE_MUTANTS = (
    _mutant(
        "a-value-follows-a-repository-name",
        "a repository that was removed and added again gets the value of the former",
        (
            "master.secrets.repository_grants",
            'run["repository_id"] not in rule.repository_ids',
            'run["repository"] not in rule.repositories',
        ),
    ),
    _mutant(
        "every-repository-has-the-first-value",
        "only one of the repositories that have a value gets it",
        ("core.machine.secret_values", "({of_repository}), ", ""),
    ),
    _mutant(
        "a-repository-has-two-values",
        "adding a value for a repository that has one succeeds",
        ("core.machine.secret_values", "set(one.repositories).isdisjoint(other.repositories)", "True"),
    ),
)
_ORGANIZATIONS = "core.machine.access.organizations"
_OWNER_MUTANTS = (
    _mutant(
        "any-repository-outlasts-a-lapse",
        "somebody who has left gets secrets through a repository of their own",
        ("core.machine.access.owners", " or not organizations.is_kept(tx.db, owner, project, name)", ""),
    ),
    _mutant(
        "a-mirror-is-the-organization",
        "somebody who has left gets secrets through a mirror of their repository",
        ("master.repositories.forges.locations", '"" if self.mirror else owner_id', "owner_id"),
    ),
    _mutant(
        "an-organization-is-its-name",
        "whoever takes the organization's name keeps its repositories running",
        (_ORGANIZATIONS, "organization.value = repository.organization_id", "1"),
    ),
    _mutant(
        "a-lapse-hides-a-login",
        "a login without the group, after the lapse, stops no repository",
        ("master.api.access.sso", " or self._has_groups(name)", ""),
    ),
    _mutant(
        "a-lapse-hides-a-demotion",
        "an admin's demotion after the lapse stops no repository",
        (_ORGANIZATIONS, " AND repository.project NOT IN (SELECT value FROM json_each(user.demoted_in))", ""),
    ),
    _mutant(
        "a-waiting-run-is-its-owners",
        "a lapse cancels the unfinished runs of the organization's repository, and a later demotion does not",
        (_ORGANIZATIONS, "IN ('repository', 'schedule')", "IN ('')"),
    ),
)
MUTANTS += _REUSE_MUTANTS + _ENVIRONMENT_MUTANTS + _ENGINE_MUTANTS + _VALUE_MUTANTS + _OWNER_MUTANTS
OF_OWNERS = tuple(mutant.name for mutant in _OWNER_MUTANTS)
_LINKS = "core.machine.access.linked_accounts"
_LINK_MUTANTS = (
    _mutant(
        "a-spare-account-is-a-proof",
        "a pusher links a spare account, and approves alone",
        (_LINKS, "MAX(account_id != '' AND NOT is_self)", "MAX(account_id != '')"),
    ),
    _mutant(
        "a-login-makes-a-link-a-proof",
        "a pusher logs in through a spare account, and approves alone",
        ("core.machine.access.user_identities", "sub, login, is_self=is_self)", "sub, login)"),
    ),
    _mutant(
        "a-link-follows-a-login",
        "a pusher takes the login that somebody else has linked and given up, and approves alone",
        (_LINKS, "WHERE login = :login AND NOT is_self AND", "WHERE login = :login AND"),
    ),
    _mutant(
        "a-proof-is-for-any-session",
        "a pusher has somebody else link the pusher's account",
        ("master.sso.account_proofs", 'f"{session} {text}"', "text"),
    ),
    _mutant(
        "an-author-stays-a-starter",
        "the author of a pull request cannot approve, although the account that merged it has been linked",
        ("core.machine.runs.pusher_reviews", "if name not in cleared", "if name"),
    ),
)
MUTANTS += _LINK_MUTANTS
OF_LINKS = tuple(mutant.name for mutant in _LINK_MUTANTS)
_UNTRUSTED = "core.machine.runs.untrusted"
_REMOTE_PLANS = "core.definition.planner.remote_runs"
_REMOTE_RUNS = "master.api.runs.remote_runs"
_REMOTE_MUTANTS = (
    _mutant(
        "a-remote-cache-follows-a-user-name",
        "a new user restores what a removed user of the same name has saved",
        (_UNTRUSTED, "{0 if added is None else added[0]} ", ""),
    ),
    _mutant(
        "a-retry-writes-to-the-uploader",
        "whoever retries a remote run uses the caches of the user who uploaded it",
        ("core.machine.runs.retry_admission", "if head.remote is not None and", "if False and"),
    ),
    _mutant(
        "a-receipt-is-for-everybody",
        "an editor learns whether somebody in another project has uploaded a file",
        ("master.files.uploaded_trees", "json.dumps([project, user, since])", '""'),
    ),
    _mutant(
        "a-remote-run-notifies",
        "a failed experiment alerts the team's channel",
        ("core.machine.notices", "if tx.db.execute(_IS_REMOTE, (about.id,)).fetchone():", "if False:"),
    ),
    _mutant(
        "a-remote-run-starts-followers",
        "a remote run starts the pipelines that name it in `after`",
        ("core.machine.runs.due_afters", " AND NOT {IS_REMOTE}", ""),
    ),
    _mutant(
        "a-remote-run-gets-any-secret",
        "a working tree gets a secret that does not allow untrusted runs",
        (_REMOTE_RUNS, "if rule.allows_untrusted and not rule.needs_repository", "if not rule.needs_repository"),
        (_SECRETS, 'if row["is_untrusted"] and not rule.allows_untrusted:', "if False:"),
    ),
    _mutant(
        "a-remote-run-gets-a-bound-secret",
        "a working tree gets a secret of the repository that it claims to be a clone of",
        (_REMOTE_RUNS, "if rule.allows_untrusted and not rule.needs_repository", "if rule.allows_untrusted"),
        (_SECRETS, "await repository_grants.refuse_unless_bound(snapshot, row, use.name, rule)", "pass"),
    ),
    _mutant(
        "a-remote-run-gets-an-identity-token",
        "a working tree logs in to a cloud",
        (_REMOTE_PLANS, "return Withheld(task=task.name, need=WithheldNeed.ID_TOKEN)", "return None"),
        (
            _CLAIMS,
            'if row["is_untrusted"]:\n        reason = "runs that are',
            'if False:\n        reason = "runs that are',
        ),
    ),
    _mutant(
        "a-remote-run-deploys",
        "a working tree runs a task that deploys",
        (_REMOTE_PLANS, "if task.deploys is not None:", "if False:"),
        ("core.machine.deployments.creation", "if plan.remote is not None:", "if False:"),
        (_ORDER, "if case.is_untrusted:", "if False:"),
    ),
    _mutant(
        "a-remote-build-has-trusted-layers",
        "a working tree builds with the layers of other users and of main",
        (_ASSIGNMENTS, "*run, owner, layers_prefix(assign.task))", "layers_prefix(assign.task))"),
    ),
    _mutant(
        "a-remote-run-stores-results",
        "a working tree leaves a result that others may reuse",
        (_RESULTS, "task_key.key != '' AND run.is_untrusted IS NULL", "task_key.key != ''"),
    ),
    _mutant(
        "a-remote-run-reuses-any-branch",
        "a working tree passes with the result of somebody's branch",
        (_RESULTS, "IIF({_HOME} IS NULL, '', reader.git_ref)", "COALESCE(reader.git_ref, result.ref)"),
    ),
    _mutant(
        "a-visitor-finds-a-remote-run",
        "anybody reads the logs of unpublished code in a public project",
        ("master.api.callers", "hides_remote=self.is_visitor(request)", "hides_remote=False"),
    ),
)
MUTANTS += _REMOTE_MUTANTS
OF_REMOTE_RUNS = tuple(mutant.name for mutant in _REMOTE_MUTANTS)
BY_NAME = {mutant.name: mutant for mutant in MUTANTS}
OF_REUSE = tuple(mutant.name for mutant in _REUSE_MUTANTS)
OF_VALUES = tuple(mutant.name for mutant in _VALUE_MUTANTS)
OF_ENGINES = tuple(mutant.name for mutant in _ENGINE_MUTANTS)
OF_ENVIRONMENTS = tuple(mutant.name for mutant in _ENVIRONMENT_MUTANTS)
#: One mutant for each kind of bug that release 0.3.0 had.
OF_RELEASE_0_3 = tuple(BY_NAME)[:4]
#: One mutant for each kind of bug that release 0.4.0 had in its environments and identity tokens.
OF_RELEASE_0_4 = ("an-identity-follows-a-branch-name", "the-lock-precedes-the-grants", "the-file-decides-on-approval")
#: For each mutant, the seed that detected it (tried first) and the invariant that must be violated.
SHOWN_BY = {
    "a-remote-cache-follows-a-user-name": (1, "remote-cache"),
    "a-retry-writes-to-the-uploader": (0, "remote-cache"),
    "a-receipt-is-for-everybody": (0, "remote-blocks"),
    "a-remote-run-notifies": (0, "remote-effect"),
    "a-remote-run-starts-followers": (0, "remote-effect"),
    "a-remote-run-gets-any-secret": (0, "remote-grants"),
    "a-remote-run-gets-a-bound-secret": (0, "remote-grants"),
    "a-remote-run-gets-an-identity-token": (2, "remote-grants"),
    "a-remote-run-deploys": (0, "remote-deploys"),
    "a-remote-build-has-trusted-layers": (0, "remote-layers"),
    "a-remote-run-stores-results": (0, "remote-effect"),
    "a-remote-run-reuses-any-branch": (5, "remote-result"),
    "a-visitor-finds-a-remote-run": (0, "remote-hidden"),
    "a-value-follows-a-repository-name": (0, "of-repository"),
    "every-repository-has-the-first-value": (0, "legitimate"),
    "a-repository-has-two-values": (0, "no-loss"),
    "any-repository-outlasts-a-lapse": (0, "owner-stays"),
    "a-mirror-is-the-organization": (0, "warned"),
    "an-organization-is-its-name": (2, "warned"),
    "a-lapse-hides-a-login": (4, "warned"),
    "a-lapse-hides-a-demotion": (0, "warned"),
    "a-waiting-run-is-its-owners": (0, "owner-stays"),
    "any-action-is-accepted": (3, "guarded-code"),
    "a-late-pusher-is-nobody": (10, None),
    "a-secret-follows-a-branch-name": (7, "same-branch"),
    "an-approval-covers-any-cache": (0, "approved-cache"),
    "an-unknown-pusher-is-somebody-else": (6, "not-hidden-pusher"),
    "a-secret-follows-a-path": (1, "same-repository"),
    "an-approval-covers-any-value": (1, "approved-values"),
    "a-value-is-code": (1, "guarded-code"),
    "any-commit-is-on-the-branch": (4, "on-ref"),
    "any-ancestor-was-the-head": (4, "trusted"),
    "an-input-is-code": (4, "guarded-code"),
    "a-manual-run-stores-a-cache": (4, "guarded-cache"),
    "a-push-login-has-no-rule": (25, None),
    "a-stranger-deploys": (9, "trusted"),
    "any-branch-deploys": (9, "fits-default"),
    "an-approval-outlasts-the-rule": (9, "fits-rule"),
    "a-branch-supersedes-main": (9, "legitimate"),
    "an-author-stays-a-starter": (0, "legitimate"),
    "no-action-is-accepted": (1, "legitimate"),
    "an-identity-follows-a-branch-name": (3, "same-branch"),
    "silence-confirms-a-move": (3, "same-branch"),
    "the-lock-precedes-the-grants": (4, "has-grants"),
    "any-attempt-is-a-deployment": (0, "no-effect"),
    "the-file-decides-on-approval": (0, "named-approver"),
    "a-secret-needs-no-deployment": (12, "of-environment"),
    "a-deployment-has-the-subject-of-a-test": (0, "legitimate"),
    "a-secret-follows-an-environment-name": (4, "has-grants"),
    "a-batch-is-its-last-commit": (7, "named-approver"),
    "a-token-hides-its-creator": (2, "named-approver"),
    "one-permission-covers-forks": (1, "allows-engine"),
    "layers-belong-to-a-pipeline": (0, "own-layers"),
    "a-result-is-for-any-ref": (0, "result-ref"),
    "a-closed-pull-is-merged": (22, "result-ref"),
    "any-base-is-main": (23, "result-ref"),
    "a-merged-fork-leaves-a-result": (24, "untrusted-changes"),
    "any-head-is-merged": (25, "result-ref"),
    "a-merge-cleans-a-cache": (26, "result-ref"),
    "a-tag-is-its-branch": (1, "result-ref"),
    "a-pull-request-writes-to-main": (2, "result-ref"),
    "a-stranger-leaves-a-result": (3, "untrusted-changes"),
    "a-stranger-removes-a-result": (9, "untrusted-changes"),
    "a-stranger-shapes-a-result": (15, "result-trusted"),
    "a-result-follows-a-name": (4, "result-submitted"),
    "a-result-outlasts-its-repository": (11, "result-repository"),
    "a-result-is-for-any-project": (14, "result-project"),
    "a-shell-leaves-a-result": (7, "result-debugged"),
    "a-pause-leaves-a-result": (8, "result-debugged"),
    "a-failure-leaves-a-result": (10, "result-passed"),
    "a-look-alike-is-the-action": (12, "result-action"),
    "any-action-shapes-a-result": (13, "result-accepted"),
    "a-result-is-for-any-input": (5, "result-code"),
    "a-hit-is-for-any-branch": (17, "of-branch"),
    "a-hit-is-for-strangers": (17, "trusted"),
    "a-hit-ignores-a-suspension": (18, "same-branch"),
    "a-deleted-action-is-any-pipeline": (19, "result-action"),
    "an-impostor-is-the-repository": (20, "result-repository"),
    "a-result-outlasts-its-secret": (16, "result-values"),
}
