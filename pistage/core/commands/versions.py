"""Command versions, which let masters of different releases share a cluster during a rolling upgrade.

A master must stop at a command that it does not support. The leader therefore proposes no command that is newer than
the cluster's command version, which is raised once every master supports the next one.

A new command declares `since=` with the value of `NEWEST`; increase `NEWEST` first if the latest release already has
that value. A new field must have no effect at its default value, and declares `Annotated[…, Since(number)]`.

Each `*_SINCE` constant below is a switch for one change of behavior. Code compares it with the cluster's command
version, as in `command_version >= APPROVALS_SINCE`, and keeps the old behavior until then. The comments here only
identify each change. Search for a constant's name to find the exact rule.
"""

from __future__ import annotations

from typing import Final, get_args

from pistage.core.commands import Command
from pistage.core.field_versions import versions_in

#: The command version of the first release. A cluster stays at this version as long as any of its masters does.
FIRST: Final = 1
#: The newest version.
NEWEST: Final = 9
#: From this version on, tasks can wait for approvals.
APPROVALS_SINCE: Final = 4
#: From this version on, runs of different external contributors are isolated, as are the caches of registered actions.
CONTRIBUTOR_ISOLATION_SINCE: Final = 4
#: From this version on, the tickets in file URLs are bound to a credential.
BOUND_TICKETS_SINCE: Final = 4
#: From this version on, agents can request their own lease duration, declare capabilities that their runtime lacks, and
#: report why attempts wait.
OFFERS_SINCE: Final = 4
#: From this version on, runs can be created for Git commits.
REPOSITORIES_SINCE: Final = 4
#: From this version on, repositories record their Git provider's id, and runs record the pushes that triggered them.
PUSHES_SINCE: Final = 5
#: From this version on, actions registered by editors must be accepted, and an approval freezes its task's inputs.
GUARDED_CODE_SINCE: Final = 5
#: From this version on, each task's latest result is stored, and each ref contributes separately to a commit status.
RESULTS_SINCE: Final = 5
#: From this version on, untrusted runs have an allow-list and are counted separately, and each project has a share of
#: the cluster's limits.
ALLOW_LISTS_SINCE: Final = 5
#: From this version on, masters store the logs of services.
SERVICE_LOGS_SINCE: Final = 5
#: From this version on, users have linked accounts, and single sign-on adds no numeric suffixes to user names.
LINKED_ACCOUNTS_SINCE: Final = 5
#: From this version on, everything that depends on a user's role stops when the user loses that role.
OFFBOARDING_SINCE: Final = 5
#: From this version on, the audit log records settings before and after a change, and each agent that joins.
DECISIONS_SINCE: Final = 5
#: From this version on, plans have a caption: the title and parameters that are shown in run lists.
CAPTIONS_SINCE: Final = 5
#: From this version on, the time in which a run only waits for approvals is counted.
IDLE_TIME_SINCE: Final = 5
#: From this version on, a repository's pipeline files can be run manually.
MANUAL_RUNS_SINCE: Final = 5
#: From this version on, notification channels have formats, and are notified of fixed pipelines and missed schedules.
CHATS_SINCE: Final = 5
#: From this version on, runs have logical dates, and the result of each schedule occurrence is stored.
DATES_SINCE: Final = 5
#: From this version on, the state records the time of the last backup, and when each attempt was placed.
METRICS_SINCE: Final = 5
#: From this version on, attempts that have not started can move to another agent, and agents can be retired.
RETURNS_SINCE: Final = 5
#: From this version on, any failed attempt invalidates reusable results for the same files. Also, a task fails if one
#: of its path patterns used to match files and now matches none.
FAILED_ATTEMPTS_SINCE: Final = 6
#: From this version on, attempts record the digests of their images.
DIGESTS_SINCE: Final = 6
#: From this version on, masters store blocks of artifacts and caches compressed.
COMPRESSED_BLOCKS_SINCE: Final = 6
#: From this version on, a ref records when it was created.
REF_CREATION_SINCE: Final = 6
#: From this version on, the result of a schedule occurrence records its data interval, includes downstream runs, and
#: outlives its schedule.
INTERVALS_SINCE: Final = 6
#: From this version on, plans have warnings, and a local run without any executed step fails.
WARNINGS_SINCE: Final = 6
#: From this version on, a deployment fails if one of its matrix jobs does, even with `may_fail`.
PARTIAL_DEPLOYMENTS_SINCE: Final = 6
#: From this version on, environments belong to repositories, have approvers and secrets, and identify releases by their
#: contents.
ENVIRONMENT_RULES_SINCE: Final = 6
#: From this version on, when a service account pushes, the users who started the run count as unknown until the authors
#: of the merged pull requests are known.
MERGE_AUTHORS_SINCE: Final = 6
#: From this version on, the state records the destinations whose latest notification was not delivered.
FAILING_NOTICES_SINCE: Final = 6
#: From this version on, a task that a runtime condition skips after a failure still blocks its dependents.
TASK_STATES_SINCE: Final = 6
#: From this version on, attempts record the durations of their phases.
PHASES_SINCE: Final = 6
#: From this version on, tasks can have `split`.
SPLITS_SINCE: Final = 6
#: From this version on, closing a pull request can start runs, and tasks can retire environments.
CLOSED_PULL_REQUESTS_SINCE: Final = 6
#: From this version on, the checkouts of deployments are stored for rollbacks.
STORED_CHECKOUTS_SINCE: Final = 7
#: From this version on, the masters store built images and their layers.
STORED_IMAGES_SINCE: Final = 7
#: Plans can call the files of other repositories.
CALLS_SINCE: Final = 7
#: Plans have the parameters that downstream runs read.
PLAN_PARAMETERS_SINCE: Final = 7
#: From this version on, a secret can have a value for each environment.
SECRET_VALUES_SINCE: Final = 7
#: From this version on, a secret can have a value for each repository.
REPOSITORY_VALUES_SINCE: Final = 8
#: From this version on, a task that was denied its secrets stores the suggested fix as structured data.
STORED_REMEDIES_SINCE: Final = 8
#: From this version on, a right that depends on a Git provider is granted only if the provider confirms it.
POSITIVE_ANSWERS_SINCE: Final = 7
#: From this version on, a repository follows a rename at its Git provider, and a transfer is recorded.
RENAMES_SINCE: Final = 7
#: From this version on, the state records when the tokens of a Git provider expire.
TOKEN_EXPIRY_SINCE: Final = 7
#: From this version on, reasons are stored as codes with fields, and the state digest covers no wording.
REASON_CODES_SINCE: Final = 7
#: From this version on, rollbacks and lost deployments pause environments, and a rollback is a run of its own.
PAUSES_SINCE: Final = 7
#: From this version on, a task that tests a deployment keeps that deployment's lock during a `wait`. Also,
#: `run_timeout` spares deployments.
TEST_WAITS_SINCE: Final = 8
#: From this version on, a deployment that a pause has held back can be retried, and its commit status always ends.
HELD_DEPLOYMENTS_SINCE: Final = 8
#: From this version on, a registry login can have an external source.
LOGIN_SOURCES_SINCE: Final = 7
#: From this version on, agents report missing volumes, cleanup tasks run without them, and drains have phases.
VOLUME_CHECKS_SINCE: Final = 7
#: From this version on, a plan marks the matrix lists that a parameter has reduced to one value, and merged items of a
#: matrix cause a note.
MATRIX_IDENTITY_SINCE: Final = 8
#: A matrix job can have a plan of its own: a variant, or step names with its values.
JOB_PLANS_SINCE: Final = 7
#: From this version on, a schedule that keeps skipping notifies those who follow failures.
STALLED_SCHEDULES_SINCE: Final = 7
#: From this version on, a task waits in the queue during an outage of its Git provider.
PROVIDER_WAITS_SINCE: Final = 7
#: From this version on, pull requests have drafts, labels and base commits, and an edit can repeat their runs.
PULL_REQUEST_EDITS_SINCE: Final = 7
#: From this version on, a Git provider can have a login, one webhook for all repositories, and followed patterns.
PROVIDER_SETUP_SINCE: Final = 7
#: From this version on, webhooks have a state, a repository's settings can change alone, and a Git provider can move.
RECONNECTS_SINCE: Final = 8
#: From this version on, a task that waits for other runs records all the runs that it accepted, and is checked again
#: when a backfill changes. Also, retries store their warnings.
ACCEPTED_RUNS_SINCE: Final = 8
#: From this version on, a repository records its organization, and keeps working when its owner's role lapses.
ORGANIZATIONS_SINCE: Final = 8
#: From this version on, the run of an invalid pipeline file stores all its errors.
STORED_ERRORS_SINCE: Final = 8
#: From this version on, a repository stores the names of the pipelines on its default branch.
PIPELINE_NAMES_SINCE: Final = 8
#: From this version on, users can link their own accounts, and a link updates the approvals of unfinished runs.
SELF_LINKS_SINCE: Final = 8
#: From this version on, a PUT request with `If-None-Match: *` never replaces what exists.
CREATE_ONLY_SINCE: Final = 8
#: From this version on, a run of an uploaded working tree records the commit of its edits, and its merge base.
REMOTE_RUNS_SINCE: Final = 9
#: Only a final cancellation stops a cleanup task of a cancelled run.
KEPT_CLEANUPS_SINCE: Final = 9
#: From this version on, plans record the rules that keep a failure from ending green; see `field_versions.Rule`.
FAILURE_RULES_SINCE: Final = 9
#: From this version on, the default lease is five minutes, and a silent agent's unaccepted attempts move early.
LONG_LEASE_SINCE: Final = 9
#: From this version on, a run that a restore has cancelled starts no downstream runs.
RESTORE_SKIPS_SINCE: Final = 9
#: From this version on, an attempt can end with unknown steps, and a retry is refused if it has a rival run.
RETRY_RULES_SINCE: Final = 9
#: The version that introduced each command type, for types added after the first version.
SINCE: Final[dict[type, int]] = {one: one.first_version for one in get_args(Command) if one.first_version > FIRST}


def version_of(command: Command) -> int:
    """Return the lowest command version that a master must support to apply the command."""
    return max(versions_in(command))
