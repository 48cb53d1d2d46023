"""Queries that tell which previews are in use. A preview is a temporary environment for a pull request.

Closing the pull request starts a run that retires the preview, which means that it takes the environment down. That
must not happen while another ref still uses the environment.

The table `head` has one row for each existing branch, tag and open pull request.
"""

from __future__ import annotations

from typing import Final

from pistage.core import codec
from pistage.core.machine.environment_scopes import OF_DEPLOYMENT
from pistage.core.plans.git import PullRequest
from pistage.core.repositories.environments import PREVIEWS
from pistage.core.repositories.ref_rules import ref_text
from pistage.master.state.database import Snapshot

# Selects a ref that still uses an environment.
#
#   ?1  the id of the retiring run. `own` is this run, with its pull request's source `branch` and target `base`.
#   ?2  the ref of the environment's latest deployment, or ''
#   ?3  the environment's name
#   ?4  the environment's scope
#
# The outer WHERE has three alternatives. In order, they select:
#
# - The closed pull request itself, if it was reopened. The JOIN requires that it has the same base as before.
# - The ref ?2, unless that is the source branch of the closed pull request.
# - Another pull request from the same source branch. It counts only if it or the branch has deployed to this
#   environment, because pull request 7 may use `review/7` while pull request 8 uses `review/8`.
#
# If a person started the retiring run through the API, `own` is empty. The query then finds no ref.
_REF_STILL_USING: Final = """
SELECT head.ref FROM (
  SELECT project, repository_id, git_ref, json_extract(plan, '$.git.pull_request.branch') AS branch,
    json_extract(plan, '$.git.pull_request.base') AS base
  FROM run WHERE id = ?1 AND json_extract(started_by, '$.kind') IS NOT 'api'
) AS own JOIN head ON head.repository_id = own.repository_id
  AND (head.ref != own.git_ref OR json_extract(head.pull_request, '$.base') = own.base)
WHERE head.ref = own.git_ref
  OR head.ref = ?2 AND head.ref != 'refs/heads/' || own.branch
  OR json_extract(head.pull_request, '$.branch') = own.branch
     AND json_extract(head.pull_request, '$.is_fork') IS 0
     AND EXISTS (SELECT 1 FROM deployment WHERE (project, environment, scope) = (own.project, ?3, ?4)
                 AND +deployment.ref IN (head.ref, 'refs/heads/' || own.branch))
ORDER BY head.ref LIMIT 1
"""
# Selects each preview environment whose most recently started deployment (`last`) belongs to a pull request and did not
# retire it. The parameters are the project, the repository's id, and a prefix of the deployment's ref. CROSS JOIN makes
# SQLite read the tables in the written order.
_LIVE_PREVIEWS: Final = f"""
SELECT environment, json_extract(plan, '$.git.pull_request') AS about FROM environment
CROSS JOIN deployment AS last ON last.id = (
  SELECT id FROM deployment WHERE {OF_DEPLOYMENT} AND begun IS NOT NULL ORDER BY begun DESC LIMIT 1)
CROSS JOIN run ON run.id = run_id
WHERE environment.project = ? AND environment.name GLOB '{PREVIEWS}*'
  AND last.repository_id = ?
  AND NOT (is_retirement AND last.state = 'succeeded')
  AND run.pull_request IS NOT NULL
  AND last.ref GLOB ? || '*'
ORDER BY environment
"""


async def load_live_previews(
    snapshot: Snapshot, project: str, repository_id: str, ref_prefix: str
) -> dict[str, PullRequest]:
    """Map each preview of a repository that is not retired to its pull request, as it was when it last deployed."""
    rows = await snapshot.rows(_LIVE_PREVIEWS, (project, repository_id, ref_prefix))
    return {name: codec.from_json(PullRequest, about) for name, about in rows}


async def ref_still_using(
    snapshot: Snapshot, retiring_run_id: str, last_deployed_ref: str, environment: str, scope: str
) -> str:
    """Name a ref that still uses the environment that a run is about to retire, or return "" if there is none."""
    row = await snapshot.row(_REF_STILL_USING, (retiring_run_id, last_deployed_ref, environment, scope))
    return "" if row is None else ref_text(row["ref"])
