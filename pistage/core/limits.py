"""The fixed limits that several parts of the program share, with their reasons.

A limit of one module is a constant there. Limits that operators may change are configuration keys; see `config`.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

# --- documents -------------------------------------------------------------------------------------------
DOCUMENT_BYTES_MAX: Final = 1 * MIB  # people write pipelines; anything larger is data
DOCUMENT_DEPTH_MAX: Final = 64  # readers are recursive; that of libyaml crashes at 25 KB of "["
DOCUMENT_NODES_MAX: Final = 40_000  # room for the most tasks and steps, of which a step takes three
DEP_DEPTH_MAX: Final = 16  # longer chains of actions are unreadable
PLAN_STEPS_MAX: Final = 10_000  # an action that uses another one twice doubles the steps at each level
PLAN_TASKS_MAX: Final = 2_000
PLAN_BYTES_MAX: Final = 4 * MIB  # a plan is one entry of the Raft log
SCRIPT_BYTES_MAX: Final = 1 * MIB  # of code, and of standard input; anything larger is data, or a project
SCRIPT_DOCUMENT_BYTES_MAX: Final = 4 * MIB  # a script as a definition: its code is escaped, its input in base64
SCRIPT_ARGUMENT_BYTES_MAX: Final = 120_000  # Linux accepts no argument of 128 KiB
SCRIPT_ARGUMENTS_BYTES_MAX: Final = 512 * KIB  # together with the environment they must stay below 2 MiB
SCRIPT_REQUIREMENTS_MAX: Final = 200
PACKAGES_KEPT_MAX: Final = 32  # sets of installed requirements on an agent; the least recently used is removed
PACKAGES_TIMEOUT_S: Final = 1_800.0  # the same as for a pull
TEMPLATE_BYTES_MAX: Final = 64 * KIB  # of template text in one value
TEMPLATE_OUTPUT_BYTES_MAX: Final = 1 * MIB  # of rendered text in one value
NAME_CHARS_MAX: Final = 200  # names are shown in tables
PRIORITY_MAX: Final = 1_000  # of a run or a queue, in a definition as in a request
TITLE_CHARS_MAX: Final = 200  # of a run
CAPTION_PARAMETERS_MAX: Final = 10  # that lists and notifications show of a run
CAPTION_VALUE_CHARS_MAX: Final = 100  # of each of these
PARAMETERS_MAX: Final = 1_000
WORD_BYTES_MAX: Final = 128 * KIB - 1  # Linux's limit for an argument, and for a variable with its name
ARGUMENTS_BYTES_MAX: Final = 2 * MIB - 128 * KIB  # Linux allows 2 MiB in total; images have variables of their own
PARAMETERS_APART_BYTES_MAX: Final = 1 * KIB  # larger sets of parameters that steps share are stored once for a task
PARAMETERS_SPREAD_BYTES_MAX: Final = 4 * MIB  # of all steps of a task, which an agent gets in one message
FINDINGS_MAX: Final = 100  # people fix about ten at a time
RUN_WARNINGS_MAX: Final = 20  # that are stored with a run; one more entry marks that there were others
WARNING_CHARS_MAX: Final = 300  # of each part of a stored warning
INPUTS_MAX: Final = 100  # of a definition; a form with more is unusable
INPUT_OPTIONS_MAX: Final = 200  # of one input; more options need a search
FILTER_PATTERNS_MAX: Final = 100  # in one list of branches, tags or paths
FILTER_PATTERN_CHARS_MAX: Final = 256
CHECKOUT_DEPTH_MAX: Final = 1_000_000
INPUT_PATTERN_BYTES_MAX: Final = 1_000
INPUT_PATTERN_MEMORY_BYTES_MAX: Final = 256 * KIB  # of the compiled pattern; compiling takes at most 1 ms then
INPUT_VALUE_BYTES_MAX: Final = 64 * KIB  # a value is also an environment variable, for which Linux allows 128 KiB
INPUT_ITEMS_MAX: Final = 1_000  # of a list
INPUTS_BYTES_MAX: Final = 256 * KIB  # of all given values; Linux allows 2 MiB of arguments and environment
OUTPUTS_BYTES_MAX: Final = 256 * KIB  # of all outputs of a task: the state and the environment of others have them
READ_OUTPUTS_CHARS_MAX: Final = 16 * MIB  # of all tasks and legs that a task reads: the leader has them at once
SHOWN_OUTPUTS_CHARS_MAX: Final = 4 * MIB  # of all tasks of a run in one answer; beyond that large ones are left out
LATE_VALUES_BYTES_MAX: Final = 4 * MIB  # of a task, which an agent gets in one message
LEGS_MAX: Final = 1_000  # of a matrix; making them is one entry of the Raft log
RUN_TASKS_MAX: Final = 5_000  # of a run with all its legs; each change of a run may read all of them

# --- execution -------------------------------------------------------------------------------------------
TASK_TIMEOUT_DEFAULT_S: Final = 3_600.0
TASK_TIMEOUT_MAX_S: Final = 7 * 24 * 3_600
HOLD_MAX_S: Final = 24 * 3_600  # for which a failed step keeps its container and its reservation
HOLDS_MAX: Final = 100  # of one attempt
CLEANUP_S: Final = 300.0  # for cleanup work after a cancel or a timeout, during which others may have to wait
RETRY_MAX: Final = 100
STEP_RETRY_MAX: Final = 100
RETRY_MEMORY_FACTOR_MAX: Final = 10  # a higher factor means that the limit was wrong
CONCURRENCY_MAX: Final = 10_000  # runs of one group at one time; higher limits have no effect
RETRY_FAILURE_DEFAULT: Final = 1  # failed tasks are retried automatically
RETRY_INFRASTRUCTURE_DEFAULT: Final = 3
SERVICE_READY_TIMEOUT_S: Final = 120
SERVICES_MAX: Final = 50  # of a task
SERVICE_PORTS_MAX: Final = 20  # of one service
SERVICE_LOG_BYTES_MAX: Final = 4 * MIB  # and then its end; more would use up the limit that it shares with steps
SHM_BYTES_MAX: Final = 256 * GIB
AMOUNT_MAX: Final = 1 << 53  # of a resource: exact in JSON and SQLite
PIDS_MAX: Final = 16_384  # a fork bomb in a step must not bring down the machine
REASON_CHARS_MAX: Final = 2_000

# --- HTTP ------------------------------------------------------------------------------------------------
REQUEST_BODY_BYTES_MAX: Final = 8 * MIB
INVITATION_S: Final = 600.0  # for which an invitation of agents is good, unless said otherwise
INVITATION_S_MAX: Final = 366 * 86_400.0  # for machines that are made and removed by themselves
INVITATIONS_MAX: Final = 1_000  # beyond that those that end first are removed
INVITED_AGENTS_MAX: Final = 100_000  # by one invitation
CREDENTIAL_KEPT_MS: Final = 90 * 86_400_000  # of an agent that is in no list: then it needs a new invitation
CREDENTIALS_REFRESHED_AT_ONCE: Final = 1_000
CONNECTIONS_WAITING: Final = 1_024  # that the system holds until a busy master accepts them
REQUEST_HEADER_TIMEOUT_S: Final = 10.0
REQUEST_PAUSE_S: Final = 3_630.0  # between requests: load balancers, which wait up to an hour, must close first
REQUEST_BODY_RATE_MIN_BYTES_S: Final = 1 * KIB  # slower bodies come from an attack or a dead link
PAGE_DEFAULT: Final = 50
PAGE_MAX: Final = 500
IDEMPOTENCY_KEY_CHARS_MAX: Final = 200
IDEMPOTENCY_KEPT_MS: Final = 24 * 3_600 * 1_000
CLOCK_OFF_MS: Final = 1_000  # a clock that is further off is wrong, and is ignored
ID_AHEAD_MAX_MS: Final = 3_600_000  # ids keep their order if the clock steps back by up to this
SSE_HEARTBEAT_S: Final = 15.0
LISTENERS_MAX: Final = 4_096  # of the cluster's events on a master; each costs about 50 KiB

# --- secrets ---------------------------------------------------------------------------------------------
SECRETS_MAX: Final = 10_000  # of the cluster; sealing all of them anew takes seconds
SECRET_BYTES_MAX: Final = 64 * KIB  # it is also an environment variable, for which Linux allows 128 KiB
SECRET_RULE_ITEMS_MAX: Final = 100  # actions, or constraints on agents, of one secret
SECRETS_GIVEN_BYTES_MAX: Final = 4 * MIB  # in one answer, for several attempts
SECRET_SOURCE_CHARS_MAX: Final = 1_000
SECRETS_SEALED_AT_ONCE: Final = 100  # in one command, which blocks every master for a few milliseconds

# --- users -------------------------------------------------------------------------------------------------
PROJECTS_MAX: Final = 1_000  # they are listed in one answer
USERS_MAX: Final = 50_000  # every master holds them in memory
USER_LINKS_MAX: Final = 50  # linked accounts of one user, counted once for each login that they have had
USER_GROUPS_CHARS_MAX: Final = 100_000  # of the names of one user's groups; every master holds them in memory
SSO_SUBJECT_CHARS_MAX: Final = 255  # OpenID Connect Core 1.0, section 2
USER_TOKENS_MAX: Final = 1_000  # of one user, without those that have expired
TOKEN_S: Final = 90 * 24 * 3_600  # unless another time is asked for
TOKEN_S_MAX: Final = 3_650 * 24 * 3_600
USER_INVITATION_MS: Final = 7 * 24 * 3_600 * 1_000

# --- logins of browsers ------------------------------------------------------------------------------------
LOGIN_IDLE_MS: Final = 12 * 3_600 * 1_000  # without a request: a working day with its breaks, but no night
LOGIN_AGE_MS: Final = 7 * 24 * 3_600 * 1_000  # used or not: a stolen cookie is worth a week at most
GROUPS_AGE_MS: Final = LOGIN_AGE_MS  # how long groups count in a strict project: as long as their login can last
LOGIN_USE_KNOWN_MS: Final = 5 * 60_000  # requests within this time after a recorded use are not recorded
LOGIN_USES_AT_ONCE: Final = 1_000  # in one command, which blocks every master for a few milliseconds
LOGINS_MAX: Final = 10_000  # of the cluster: every browser of a large company; beyond that the least used end
USER_LOGINS_MAX: Final = 100  # of one user, who could else end those of all others
LOGIN_LINK_MS: Final = 10 * 60_000  # time enough to copy it to another machine
LOGIN_LINKS_MAX: Final = 1_000  # unused ones; beyond that the oldest end
LOGIN_BODY_BYTES_MAX: Final = 16 * KIB  # a token; anybody may send one
LOGIN_REFUSAL_S: Final = 0.5  # how long a wrong token or code waits for its answer
LOGIN_TARGET_CHARS_MAX: Final = 1_000  # of the page that a link opens
PASSWORD_CHARS_MIN: Final = 12  # it is the only factor
PASSWORD_CHARS_MAX: Final = 256

# --- many runs in one submission -----------------------------------------------------------------------------
BATCH_RUNS_MAX: Final = 1_000  # one entry of the Raft log, which blocks every master for about 20 ms
BATCH_TASKS_MAX: Final = 20_000  # of all runs in the batch; each is a row and an event
BATCH_ROWS_BYTES_MAX: Final = 32 * MIB  # runs share a plan in the log, but each has a copy in the state
BATCH_TEXT_BYTES_MAX: Final = 2 * MIB  # the document times the sets of parameters: a few seconds of planning

# --- schedules -------------------------------------------------------------------------------------------
SCHEDULES_MAX: Final = 20_000  # of the cluster; a leader keeps all of them in memory
SCHEDULES_OF_DEFINITION_MAX: Final = 20
SCHEDULE_WITH_BYTES_MAX: Final = 64 * KIB  # a leader keeps the parameters of all schedules in memory
SCHEDULE_QUEUED_MAX: Final = 100  # runs of one schedule that wait for each other; further times are skipped or wait
FIRES_KEPT: Final = 200  # in a schedule's history; its runs are kept like any others
TIME_RESULTS_KEPT: Final = 10_000  # of the latest times of a schedule, whatever becomes of their runs
FORMER_SCHEDULES_KEPT: Final = 100  # removed schedules of a project that keep their history
BACKFILL_TIMES_MAX: Final = 10_000  # in the range of one backfill
BACKFILL_PARALLEL_MAX: Final = 32
FIRES_AT_ONCE: Final = 100  # in one command, which blocks every master for about 20 ms

# --- triggers --------------------------------------------------------------------------------------------
EXPRESSION_CHARS_MAX: Final = 500
EXPRESSION_DEPTH_MAX: Final = 16
WEBHOOKS_MAX: Final = 1_000  # of the cluster
WEBHOOK_CHARS_MAX: Final = 64 * KIB  # of its inputs, parameters and conditions
WEBHOOK_EVENTS_MAX: Final = 100
WEBHOOK_SECRET_CHARS_MIN: Final = 16
WEBHOOK_SECRET_CHARS_MAX: Final = 200
WEBHOOK_BODY_BYTES_MAX: Final = 32 * MIB  # GitHub sends up to 25 MB; forms may be twice as long, with escaped quotes
WEBHOOK_BODY_RATE_MIN_BYTES_S: Final = 1 * MIB  # after 10 s; slower requests make room for others
WEBHOOK_COMMITS_BYTES_MAX: Final = 8 * MIB  # of a push, searched for changed files: they take ten times that, decoded
WEBHOOK_SMALL_BYTES_MAX: Final = 1 * MIB  # decoded completely; larger ones are pruned to what the webhook uses
WEBHOOK_TINY_BYTES_MAX: Final = 64 * KIB  # buffered for each connection anyway
WEBHOOKS_AT_ONCE: Final = 32  # small bodies that a master receives and checks at the same time; others wait
WEBHOOKS_LARGE_AT_ONCE: Final = 2
WEBHOOK_ANSWER_S: Final = 4.0  # then the delivery is stored for later: senders wait 5 to 10 s, and few retry
DELIVERIES_KEPT_BYTES_MAX: Final = 512 * MIB  # on each master; a delivery has a few KiB
WEBHOOK_DELIVERY_CHARS_MAX: Final = 200  # of the id that a sender gives to a delivery

AFTERS_MAX: Final = 1_000  # definitions of the cluster that run after others
AFTERS_OF_DEFINITION_MAX: Final = 20
AFTERS_OF_PIPELINE_MAX: Final = 20  # definitions that run after the same pipeline
AFTER_DEPTH_MAX: Final = 20  # runs in a chain; a longer one must be an undetected cycle
AFTERS_AT_ONCE: Final = 100  # in one command

# --- environments ----------------------------------------------------------------------------------------
ENVIRONMENTS_MAX: Final = 10_000  # of a project; each preview is one
DEPLOYMENTS_KEPT: Final = 100  # of an environment: they outlive their runs, and new deployments are compared with them
RELEASES_KEPT: Final = 5  # the last successes of an environment, whose runs and artifacts retention spares

# --- approvals -------------------------------------------------------------------------------------------
APPROVAL_TIMEOUT_DEFAULT_S: Final = 7 * 86_400.0  # outlasts a long weekend
APPROVAL_TIMEOUT_MAX_S: Final = 90 * 86_400
APPROVALS_OF_RUN_MAX: Final = 100  # each may cause a notice to every receiver
APPROVERS_MAX: Final = 100  # items of a `by`; for more people there are roles and groups
APPROVAL_TEXT_CHARS_MAX: Final = 1_000  # of its message, and of the comment on a decision
APPROVAL_INPUTS_BYTES_MAX: Final = 16 * KIB  # every step of the task has them in its environment
APPROVALS_EXPIRED_AT_ONCE: Final = 20  # in one command; each may skip thousands of tasks

# --- notices ---------------------------------------------------------------------------------------------
NOTICES_OF_DEFINITION_MAX: Final = 10
RECEIVERS_MAX: Final = 50  # of a project; all of them are checked at each end of a run
NOTICES_WAITING_MAX: Final = 10_000  # of the cluster, in the leader's memory; beyond that the oldest are given up
NOTICES_AT_ONCE: Final = 32  # requests at the same time
NOTICES_TO_ONE_AT_ONCE: Final = 4  # to one receiver, so that a slow one does not block the others
NOTICE_TRIES_MAX: Final = 10  # about 50 minutes; a receiver that is down for longer can list the runs
NOTICE_AGE_MAX_MS: Final = 24 * 3_600 * 1_000  # older notices are useless
NOTICE_WAIT_MIN_MS: Final = 1_000
NOTICE_WAIT_MAX_MS: Final = 600_000
NOTICE_RETRY_AFTER_MAX_MS: Final = 3_600_000  # the longest delay that a receiver may ask for
NOTICE_URL_CHARS_MAX: Final = 2_000
NOTICE_HEADERS_MAX: Final = 20
NOTICE_HEADERS_BYTES_MAX: Final = 4 * KIB
NOTICE_SECRET_CHARS_MAX: Final = 200
NOTICE_TEMPLATE_BYTES_MAX: Final = 16 * KIB
NOTICE_BODY_BYTES_MAX: Final = 64 * KIB  # rendered from a template
MISSED_QUIET_MS: Final = 3_600_000  # between two notices about missed times of a schedule
MISSED_REMINDER_MS: Final = 23 * 3_600_000  # the same while none of its times runs; a daily one is told of each day
NOTICE_TASKS_MAX: Final = 100  # in the body of a notice
NOTICE_TASK_REASON_CHARS_MAX: Final = 200
NOTICE_ANSWER_BYTES_MAX: Final = 64 * KIB  # read and discarded; then the connection is closed
NOTICE_CONNECT_S: Final = 5.0
NOTICE_TOTAL_S: Final = 15.0

# --- output ----------------------------------------------------------------------------------------------
FRAME_BYTES_MAX: Final = 256 * KIB
FRAME_DELAY_S: Final = 0.02  # how long an agent collects output before it sends a frame
OUTBOX_BYTES_MAX: Final = 64 * MIB  # when full, the agent stops reading from the engine; it never drops output
MASK_CHARS_MIN: Final = 8  # shorter secrets occur in ordinary text, and can be guessed anyway
LOG_TAIL_BYTES_MAX: Final = 1 * MIB  # the end of a stream above its limit, which an agent keeps in memory
READERS_MAX: Final = 4_096  # concurrent readers of output on a master; each needs up to 100 KiB, 360 with TLS
SEARCHES_MAX: Final = 2  # concurrent searches on a master; each uses all available cores
SEARCH_WAIT_S: Final = 10.0  # how long a search waits for others to end
SEARCH_S: Final = 10.0  # of a search in many runs; then the answer says where to continue
FOUND_DEFAULT: Final = 1_000  # lines in the answer of a search in many runs
FOUND_MAX: Final = 100_000
READER_SILENT_S: Final = 180  # a reader that acknowledges nothing for this long is disconnected, and may resume later
LOG_TAILS_BYTES_MAX: Final = 32 * MIB  # of all streams of an agent together; beyond that each keeps less

# --- stored files ------------------------------------------------------------------------------------------
BLOCK_BYTES_MAX: Final = 4 * MIB  # a request for one; a break repeats no more than that
BLOCKS_AT_ONCE: Final = 16  # that a master has in memory for agents, and as many for other masters
BLOCK_READERS_MAX: Final = 32  # blocks in memory on their way to people
BLOCK_RATE_MIN_BYTES_S: Final = 16 * KIB  # slower transfers make room for others
BUNDLE_FILES_MAX: Final = 1_000_000  # in one artifact or cache; their names alone have 100 MB
ARTIFACTS_MAX: Final = 100  # of a task
ARTIFACT_PATTERNS_MAX: Final = 100  # of an artifact, a cache or a report
REPORT_FILES_MAX: Final = 10_000  # of each kind, of an attempt: Maven writes one for each class
REPORT_FILES_BYTES_MAX: Final = 256 * MIB  # of each kind; reading them takes some seconds
REPORT_BYTES_MAX: Final = 64 * KIB  # what is kept of an attempt's test reports
PATTERN_CHARS_MAX: Final = 4_096  # Linux takes no longer path
CACHE_KEY_CHARS_MAX: Final = 500
CHECKPOINT_S_MIN: Final = 10.0  # between two of an artifact: each reads all of its files
KEEP_FOREVER_S: Final = 10_000 * 366 * 86_400.0  # beyond the last date that Python knows
CACHES_MAX: Final = 50_000  # of all pipelines; beyond that the least recently used ones are removed
CACHE_UNUSED_MS: Final = 90 * 86_400_000  # after which a cache is removed
REUSE_DEFAULT_S: Final = 7 * 86_400.0  # for how long the result of a task can be reused
REUSE_MATCHES_MAX: Final = 20_000_000  # paths times patterns, for one run: some seconds
STORED_REMOVALS_MAX: Final = 1_000  # artifacts or caches in one command

# --- the session between agent and master ------------------------------------------------------------------
SESSION_MESSAGE_BYTES_MAX: Final = 8 * MIB
LEASE_MAX_S: Final = 3_600  # that an agent may ask for
SLOTS_DEFAULT_PER_CPU: Final = 4
REPORT_BATCH_MAX: Final = 256

# --- shells ------------------------------------------------------------------------------------------------
SHELLS_MAX: Final = 200  # that are open in the cluster
SHELLS_OF_USER_MAX: Final = 20
SHELLS_OF_ATTEMPT_MAX: Final = 10
SHELL_IDLE_S: Final = 1_800.0  # without input or output
SHELL_PING_S: Final = 15.0
SHELL_SILENCE_S: Final = 60.0  # without any frame, after which the other end counts as gone
SHELL_COMMAND_BYTES_MAX: Final = 100_000
DEBUGGERS_MAX: Final = 50  # people who have had a shell in one run

# --- the replicated log ----------------------------------------------------------------------------------
ENTRY_BYTES_MAX: Final = 8 * MIB  # enough for a plan and its document; masters send an entry in one message
UNCOMMITTED_BYTES_MAX: Final = 64 * MIB  # beyond that requests get 503 with Retry-After
APPLY_BATCH_MAX: Final = 256
RECENT_PLANS_BYTES_MAX: Final = 512 * KIB  # of the texts of definitions that the planner keeps parsed
PEER_MESSAGE_BYTES_MAX: Final = 16 * MIB  # an append of 1 MiB, or of one entry that is larger
PEER_QUEUE_BYTES_MAX: Final = 32 * MIB  # beyond that messages to the master are dropped, and Raft repeats them

# --- repositories ------------------------------------------------------------------------------------------------

FORGES_MAX: Final = 100  # of a project
REPOSITORIES_MAX: Final = 5_000  # of the cluster
REPOSITORY_SCHEDULES_MAX: Final = 100  # in the files of each
REPOSITORY_READERS_MAX: Final = 100  # requests that wait to list or start the pipelines of each
REPOSITORY_EVENTS_KEPT: Final = 100  # of each
REPOSITORY_PUSHES_KEPT: Final = 1_000  # of each; runs keep the accounts that they need
PUSHER_WAIT_MS: Final = 15_000  # after a commit has arrived, for the forge to tell who pushed it
PULL_REQUESTS_MAX: Final = 2_000  # that are open in a repository
COMMIT_FILES_MAX: Final = 100  # definitions in a commit
COMMIT_FILES_BYTES_MAX: Final = 2 * MIB  # of all of them
COMMIT_MESSAGE_CHARS_MAX: Final = 4_000  # the rest is cut off
CHANGED_PATHS_MAX: Final = 10_000  # with more, every `paths` fits
HEADS_MAX: Final = 50_000  # branches and tags of a repository
EVENTS_A_MINUTE_MAX: Final = 120  # that make runs, of a repository; its tags and its forks each have as many again
