"""Decides whether a step gets an identity token, and what the token claims. See docs/guides/identity-tokens.md."""

from __future__ import annotations

from sqlite3 import Row
from typing import Any

from pistage import wire
from pistage.core import codec
from pistage.core.plans.git import GitFacts
from pistage.core.plans.plan import StepSecret
from pistage.errors import Code, PistageError
from pistage.master.secrets import environment_grants, guarded_code
from pistage.master.secrets.environment_grants import DeploymentTarget
from pistage.master.secrets.id_tokens import CLAIMS_OF_COMMIT
from pistage.master.secrets.suspended_branches import branch_suffix
from pistage.master.state.database import Snapshot


async def load_claims(snapshot: Snapshot, row: Row, target: DeploymentTarget | None, use: StepSecret) -> dict[str, Any]:
    """Return the claims of a step's identity token: where it runs, and its registered action and environment, if any.

    `row` describes the step's task and run. `target` is the environment to which the task deploys, if any, and `use` is
    the step's request for the token. Raises PistageError if the step may have no token, as in an untrusted run.
    """
    if row["is_untrusted"]:
        reason = "runs that are marked untrusted get no identity tokens"
        raise PistageError(Code.FORBIDDEN, reason, hint="run this step in a trusted run")
    project = row["project"]
    pipeline = row["name"]
    suffix = "" if row["repository_id"] is None else await branch_suffix(snapshot, row)
    action = await guarded_code.action_for_token(snapshot, row, use)
    claims = {
        "sub": f"project:{project}:action:{action}" if action else f"project:{project}:pipeline:{pipeline}",
        "jti": wire.new_id(),
        "project": project,
        "pipeline": pipeline,
        "action": action,
        "run_id": row["run_id"],
        "run_number": row["number"],
        "task": row["task_name"],
        "environment": "",
    }
    if row["repository_id"] is None:
        claims |= dict.fromkeys(CLAIMS_OF_COMMIT, "")
    else:
        claims |= _claims_of_commit(row, suffix)
    # Any pipeline can name an environment. The token claims it only if its rule says which repositories may deploy.
    if target is None or not target.rule.repositories:
        return claims
    await environment_grants.refuse_unless_admitted(snapshot, row, target, "this identity token")
    claims["environment"] = target.name
    # An environment from an older release may not own the subject. Its tokens keep the subject that they always had.
    if target.rule.owns_subject:
        claims["sub"] = target.subject(project)
    return claims


def _claims_of_commit(row: Row, suffix: str) -> dict[str, str]:
    """Return the identity token claims that describe a run's repository and commit.

    These include the subject (`sub`). It names the repository and ref even for a step of an action, because any branch
    may use that action.

    `suffix` is empty unless the branch is suspended: its name is no longer trusted, for example because the branch was
    deleted and created again. The suffix is appended to each claim that names the branch, so that a cloud's trust
    policy for that exact name no longer matches.
    """
    if not row["has_repository"]:
        reason = f"the repository {row['repository']} of this run was removed, so it gets no identity tokens"
        raise PistageError(Code.FORBIDDEN, reason, hint="push a new commit")
    git: GitFacts = codec.from_json(GitFacts, row["git"])
    return {
        "sub": f"project:{row['project']}:repository:{git.repository.replace(':', '%3A')}:ref:{git.ref}{suffix}",
        "repository": git.repository,
        "repository_id": row["repository_id"],
        "ref": git.ref + suffix,
        "branch": git.branch + suffix,
        "tag": git.tag,
        "event": git.event,
        "commit": git.commit,
        "pull_request": "" if git.pull_request is None else str(git.pull_request.number),
    }
