"""The version of each command, which masters must know to apply it.

A master must stop at a command that it does not know. So a leader proposes no command that is newer than the cluster's
version, which is raised once every master knows the next one.

A new command declares `since=` with the number of `NEWEST`; raise that first if the last release has it already. A new
field must change nothing while it has its default, and declares `Annotated[…, Since(number)]`.
"""

from __future__ import annotations

from typing import Final, get_args

from pistage.core.commands import Command
from pistage.core.field_versions import versions_in

#: The version of the first release. A cluster stays at it as long as one of its masters does.
FIRST: Final = 1
#: The newest version.
NEWEST: Final = 6
#: From this version on, tasks can wait for approvals.
APPROVALS_SINCE: Final = 4
#: From this version on, runs of different strangers and caches of registered actions are kept apart.
STRANGERS_SINCE: Final = 4
#: From this version on, the tickets in addresses of files name a credential.
BOUND_TICKETS_SINCE: Final = 4
#: From this version on, agents can ask for a lease of their own, refuse traits, and say what attempts wait for.
OFFERS_SINCE: Final = 4
#: From this version on, runs can be of commits.
REPOSITORIES_SINCE: Final = 4
#: From this version on, repositories have the ids of their forges, and runs the pushes that caused them.
PUSHES_SINCE: Final = 5
#: From this version on, actions of editors need to be accepted, and an approval fixes the inputs of its task.
GUARDED_CODE_SINCE: Final = 5
#: From this version on, the last result of tasks is kept, and each ref has its own claim on a commit's status.
RESULTS_SINCE: Final = 5
#: From this version on, untrusted runs have an allow-list and are counted apart, and projects have shares of limits.
ALLOW_LISTS_SINCE: Final = 5
#: From this version on, masters keep the logs of services.
SERVICE_LOGS_SINCE: Final = 5
#: From this version on, users have linked accounts, and single sign-on numbers no names.
PERSONS_SINCE: Final = 5
#: From this version on, all that depends on a user's role stops with it.
DEPARTURES_SINCE: Final = 5
#: From this version on, rows of the audit trail have settings before and after, and each agent that joins has one.
DECISIONS_SINCE: Final = 5
#: From this version on, plans have captions.
CAPTIONS_SINCE: Final = 5
#: From this version on, the time in which a run only waits for approvals is counted.
IDLE_TIME_SINCE: Final = 5
#: From this version on, the files of a repository can be started by hand.
MANUAL_RUNS_SINCE: Final = 5
#: From this version on, receivers have formats, and are told of fixed pipelines and missed times.
CHATS_SINCE: Final = 5
#: From this version on, runs have logical dates, and the result of each scheduled time is kept.
DATES_SINCE: Final = 5
#: From this version on, the state has the time of the last backup, and when each attempt got its place.
METRICS_SINCE: Final = 5
#: From this version on, attempts that have not begun can move, and agents are retired.
RETURNS_SINCE: Final = 5
#: From this version on, any failed attempt ends the results for the same files, and stale patterns fail their task.
FAILED_ATTEMPTS_SINCE: Final = 6
#: From this version on, attempts record the digests of their images.
DIGESTS_SINCE: Final = 6
#: From this version on, results of scheduled times have intervals, include followers, and outlive their schedule.
INTERVALS_SINCE: Final = 6
#: From this version on, plans have warnings, and a local run without any executed step fails.
WARNINGS_SINCE: Final = 6
#: From this version on, a deployment fails if one of its matrix jobs does, even with `may_fail`.
PARTIAL_DEPLOYMENTS_SINCE: Final = 6
#: The version in which a kind of command was added, if it is not the first.
SINCE: Final[dict[type, int]] = {one: one.first_version for one in get_args(Command) if one.first_version > FIRST}


def version_of(command: Command) -> int:
    """The version that a master must know to apply the command."""
    return max(versions_in(command))
