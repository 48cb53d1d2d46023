"""Fixed limits that several packages share, each with the reason for its value.

A limit that only one module uses is a constant in that module. Limits that cluster administrators can change are
configuration settings; see `config`.

In a name, `_S` means seconds and `_MS` milliseconds. `_KEPT` limits how many items, or for how long, something is
retained. `_AT_ONCE` limits a batch or the concurrent operations.

Some names use the project's own terms:

- leg: a matrix job
- late value: a template that is evaluated during the run
- fire: one occurrence of a schedule
- hold: the pause of a failed step for debugging
- probe: one run of a script that checks a condition for which a task waits
- notice, receiver: a notification, and the channel that it is sent to
- forge: a Git provider, such as GitHub
- head: a branch, tag or pull request, with its latest commit
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB

# --- pipeline files --------------------------------------------------------------------------------------
DOCUMENT_BYTES_MAX: Final = 1 * MIB  # pipelines are written by hand; anything larger is data
DOCUMENT_DEPTH_MAX: Final = 64  # parsers are recursive; libyaml crashes on 25 KB of "["
REQUEST_DEPTH_MAX: Final = 2 * DOCUMENT_DEPTH_MAX  # an API request wraps values that have the limit of a document
JSON_DEPTH_MAX: Final = 1_000  # JSON of which only parts are used, such as a webhook's payload
DOCUMENT_NODES_MAX: Final = 40_000  # enough for the maximum of tasks and steps, at three nodes per step
DEP_DEPTH_MAX: Final = 16  # longer chains of actions are unreadable
PLAN_STEPS_MAX: Final = 10_000  # an action that calls another twice doubles the steps at each level
PLAN_TASKS_MAX: Final = 2_000
PLAN_BYTES_MAX: Final = 4 * MIB  # not counting keys at their defaults; a plan is one entry of the Raft log
SCRIPT_BYTES_MAX: Final = 1 * MIB  # for the code and for standard input; anything larger is data or a project
SCRIPT_DOCUMENT_BYTES_MAX: Final = 4 * MIB  # a script wrapped in a pipeline file: escaped code and base64 input
SCRIPT_ARGUMENT_BYTES_MAX: Final = 120_000  # Linux rejects an argument of 128 KiB or more
SCRIPT_ARGUMENTS_BYTES_MAX: Final = 512 * KIB  # arguments and environment together must stay below 2 MiB
SCRIPT_REQUIREMENTS_MAX: Final = 200
LAYER_CACHES_MAX: Final = 32  # unused layer caches per agent; the least recently used is evicted
BUILDER_USES_MAX: Final = 10  # attempts per builder, because BuildKit retains memory after each build
IDLE_BUILDERS_MAX: Final = 4  # idle builders per agent; the least recently used is removed
LAYER_CACHE_SIZE: Final = "10GB"  # BuildKit evicts layers from a cache that exceeds this size
PACKAGES_KEPT_MAX: Final = 32  # cached sets of installed packages per agent; the least recently used is evicted
PACKAGES_TIMEOUT_S: Final = 1_800.0  # same as the timeout of an image pull
TEMPLATE_BYTES_MAX: Final = 64 * KIB  # template source per value
TEMPLATE_OUTPUT_BYTES_MAX: Final = 1 * MIB  # rendered text per value
NAME_CHARS_MAX: Final = 200  # names are shown in tables
PRIORITY_MAX: Final = 1_000  # for runs and queues, in pipeline files and in requests
TITLE_CHARS_MAX: Final = 200  # run title
CAPTION_PARAMETERS_MAX: Final = 10  # parameters of a run that lists and notifications show
CAPTION_VALUE_CHARS_MAX: Final = 100  # per parameter shown
PARAMETERS_MAX: Final = 1_000
WORD_BYTES_MAX: Final = 128 * KIB - 1  # Linux's limit for one argument, or one variable including its name
ARGUMENTS_BYTES_MAX: Final = 2 * MIB - 128 * KIB  # Linux allows 2 MiB in total; images have variables of their own
PARAMETERS_APART_BYTES_MAX: Final = 1 * KIB  # larger parameter sets that steps share are stored once per task
PARAMETERS_SPREAD_BYTES_MAX: Final = 4 * MIB  # total for all steps of a task, which an agent receives in one message
FINDINGS_MAX: Final = 100  # diagnostics per file; users fix about ten at a time
RUN_WARNINGS_MAX: Final = 20  # warnings stored with a run; one extra entry indicates that there were more
RUN_ERRORS_MAX: Final = 50  # errors stored with the run of an invalid file; one extra entry counts the others
WARNING_CHARS_MAX: Final = 300  # per part of a stored warning
INPUTS_MAX: Final = 100  # per pipeline file; a form with more inputs is unusable
INPUT_OPTIONS_MAX: Final = 200  # per input; more options would need a search box
FILTER_PATTERNS_MAX: Final = 100  # in one list of branches, tags or paths
FILTER_PATTERN_CHARS_MAX: Final = 256
JOB_PATTERNS_MAX: Final = 10_000  # in all jobs of a matrix whose paths have matrix values
CHECKOUT_DEPTH_MAX: Final = 1_000_000
INPUT_PATTERN_BYTES_MAX: Final = 1_000
INPUT_PATTERN_MEMORY_BYTES_MAX: Final = 256 * KIB  # size of the compiled pattern, which keeps compilation under 1 ms
INPUT_VALUE_BYTES_MAX: Final = 64 * KIB  # a value is also an environment variable, for which Linux allows 128 KiB
INPUT_ITEMS_MAX: Final = 1_000  # items in a list input
INPUTS_BYTES_MAX: Final = 256 * KIB  # total of all input values; Linux allows 2 MiB of arguments and environment
# Total per task; outputs are stored in the state and passed in other tasks' environment.
OUTPUTS_BYTES_MAX: Final = 256 * KIB
# Total outputs of the tasks and matrix jobs that one task reads; the leader holds them all in memory.
READ_OUTPUTS_CHARS_MAX: Final = 16 * MIB
SHOWN_OUTPUTS_CHARS_MAX: Final = 4 * MIB  # outputs of a run in one API response; above this, large outputs are omitted
LATE_VALUES_BYTES_MAX: Final = 4 * MIB  # values of runtime expressions per task, which an agent receives in one message
LEGS_MAX: Final = 1_000  # jobs per matrix; they are all created by one entry of the Raft log
CALLED_REFS_MAX: Final = 10  # refs of other repositories in one run; the file is planned again for each
PLANNED_ITEMS_MAX: Final = 100  # a call with more items is planned once, and copied during the run
RUN_PLAN_BYTES_MAX: Final = 32 * MIB  # a plan together with the items that are copied during the run
JOB_PLANS_CHARS_MAX: Final = 16 * MIB  # the stored variants of all jobs of a matrix
RUN_TASKS_MAX: Final = 5_000  # tasks per run, including matrix jobs; any change to a run may read all of them

# --- execution -------------------------------------------------------------------------------------------
TASK_TIMEOUT_DEFAULT_S: Final = 3_600.0
PROVIDER_WAIT_MAX_S: Final = 86_400  # how long a task may wait while its Git provider has a temporary error
TASK_TIMEOUT_MAX_S: Final = 7 * 24 * 3_600
HOLD_MAX_S: Final = 24 * 3_600  # how long a paused step keeps its container and its reserved resources
HOLDS_MAX: Final = 100  # debugging pauses per attempt
PHASES_PER_EVENT_MAX: Final = 50  # measured intervals in one event of an attempt
CLEANUP_S: Final = 300.0  # time for cleanup steps after a cancellation or timeout, while other runs may be waiting
RETRY_MAX: Final = 100
STEP_RETRY_MAX: Final = 100
RETRY_MEMORY_FACTOR_MAX: Final = 10  # a higher factor means that the limit was wrong
CONCURRENCY_MAX: Final = 10_000  # concurrent runs per concurrency group; higher limits have no effect
RETRY_FAILURE_DEFAULT: Final = 1  # failed tasks are retried automatically
RETRY_INFRASTRUCTURE_DEFAULT: Final = 3
SERVICE_READY_TIMEOUT_S: Final = 120
BUILD_ENTRIES_MAX: Final = 100  # tags, arguments, labels, platforms, secrets or logins of one build
SERVICES_MAX: Final = 50  # per task
SERVICE_PORTS_MAX: Final = 20  # per service
# If a service's log exceeds this size, only its tail is stored, so that services do not use up the log limit that they
# share with steps.
SERVICE_LOG_BYTES_MAX: Final = 4 * MIB
SHM_BYTES_MAX: Final = 256 * GIB
AMOUNT_MAX: Final = 1 << 53  # largest amount of a resource that JSON and SQLite represent exactly
PIDS_MAX: Final = 16_384  # a fork bomb in a step must not bring down the machine
OPEN_FILES_MAX: Final = 1_048_576  # of a process in a container; supervisor/kernel.c has the same number
REASON_CHARS_MAX: Final = 2_000

# --- HTTP ------------------------------------------------------------------------------------------------
REQUEST_BODY_BYTES_MAX: Final = 8 * MIB
INVITATION_S: Final = 600.0  # default lifetime of a join token
INVITATION_S_MAX: Final = 366 * 86_400.0  # long enough for machines that are created and removed automatically
INVITATIONS_MAX: Final = 1_000  # join tokens; above this, those that expire first are removed
INVITED_AGENTS_MAX: Final = 100_000  # agents per join token
# How long the credential of an agent that is not registered stays valid; afterwards the agent needs a new join token.
CREDENTIAL_KEPT_MS: Final = 90 * 86_400_000
CREDENTIALS_REFRESHED_AT_ONCE: Final = 1_000
# Listen backlog: connections that the kernel queues until a busy master accepts them.
CONNECTIONS_WAITING: Final = 1_024
REQUEST_HEADER_TIMEOUT_S: Final = 10.0
REQUEST_PAUSE_S: Final = 3_630.0  # idle time between requests; load balancers wait up to an hour and must close first
REQUEST_BODY_RATE_MIN_BYTES_S: Final = 1 * KIB  # a slower body indicates an attack or a dead connection
PAGE_DEFAULT: Final = 50
PAGE_MAX: Final = 500
IDEMPOTENCY_KEY_CHARS_MAX: Final = 200
IDEMPOTENCY_KEPT_MS: Final = 24 * 3_600 * 1_000
CLOCK_OFF_MS: Final = 1_000  # a clock with a larger skew is considered wrong and is ignored
ID_AHEAD_MAX_MS: Final = 3_600_000  # IDs stay ordered if the clock steps back by at most this much
SSE_HEARTBEAT_S: Final = 15.0
LISTENERS_MAX: Final = 4_096  # subscribers to cluster events per master; each costs about 50 KiB

# --- secrets ---------------------------------------------------------------------------------------------
SECRETS_MAX: Final = 10_000  # per cluster; re-encrypting all of them takes seconds
SECRET_BYTES_MAX: Final = 64 * KIB  # a secret is also an environment variable, for which Linux allows 128 KiB
SECRET_RULE_ITEMS_MAX: Final = 100  # actions or agent constraints per bound secret
SECRETS_GIVEN_BYTES_MAX: Final = 4 * MIB  # per response, which may cover several attempts
SECRET_SOURCE_CHARS_MAX: Final = 1_000
SECRETS_SEALED_AT_ONCE: Final = 100  # encrypted per Raft command, which blocks every master for a few milliseconds

# --- users -------------------------------------------------------------------------------------------------
PROJECTS_MAX: Final = 1_000  # all projects are listed in one response
USERS_MAX: Final = 50_000  # every master holds them in memory
USER_LINKS_MAX: Final = 50  # linked accounts per user, counted once for each login name that they have had
USER_GROUPS_CHARS_MAX: Final = 100_000  # total length of one user's group names; every master holds them in memory
SSO_SUBJECT_CHARS_MAX: Final = 255  # OpenID Connect Core 1.0, section 2
USER_TOKENS_MAX: Final = 1_000  # unexpired tokens per user
TOKEN_S: Final = 90 * 24 * 3_600  # default lifetime of an API token
TOKEN_S_MAX: Final = 3_650 * 24 * 3_600
TOKEN_NEVER_MS: Final = 221_845_392_000_000  # the stored end of a token that does not expire: the year 9000
USER_INVITATION_MS: Final = 7 * 24 * 3_600 * 1_000

# --- browser sessions ------------------------------------------------------------------------------------
LOGIN_IDLE_MS: Final = 12 * 3_600 * 1_000  # idle timeout: survives the breaks of a working day, but not a night
LOGIN_AGE_MS: Final = 7 * 24 * 3_600 * 1_000  # absolute timeout: a stolen cookie is valid for a week at most
GROUPS_AGE_MS: Final = LOGIN_AGE_MS  # how long SSO groups stay valid in a strict project: as long as a session can last
# After a use of a session is recorded, further requests within this time are not recorded.
LOGIN_USE_KNOWN_MS: Final = 5 * 60_000
LOGIN_USES_AT_ONCE: Final = 1_000  # per Raft command, which blocks every master for a few milliseconds
LOGINS_MAX: Final = 10_000  # sessions per cluster, enough for a large company; above this, the least used are ended
USER_LOGINS_MAX: Final = 100  # sessions per user, so that one user cannot evict the sessions of all others
LOGIN_LINK_MS: Final = 10 * 60_000  # enough time to copy the link to another machine
LOGIN_LINKS_MAX: Final = 1_000  # unused login links; above this, the oldest expire
LOGIN_BODY_BYTES_MAX: Final = 16 * KIB  # the body only holds a token, and unauthenticated clients can send it
LOGIN_REFUSAL_S: Final = 0.5  # delay before the response to a wrong token or code
LOGIN_TARGET_CHARS_MAX: Final = 1_000  # address of the page that a login link opens
PASSWORD_CHARS_MIN: Final = 12  # the password is the only authentication factor
PASSWORD_CHARS_MAX: Final = 256

# --- batch submission of runs ----------------------------------------------------------------------------
BATCH_RUNS_MAX: Final = 1_000  # one entry of the Raft log, which blocks every master for about 20 ms
BATCH_TASKS_MAX: Final = 20_000  # total for all runs in the batch; each task adds a row and an event
BATCH_ROWS_BYTES_MAX: Final = 32 * MIB  # runs share one plan in the Raft log, but each has a copy in the state
BATCH_TEXT_BYTES_MAX: Final = 2 * MIB  # file size times the number of parameter sets: a few seconds of planning

# --- schedules -------------------------------------------------------------------------------------------
SCHEDULES_MAX: Final = 20_000  # per cluster; the leader holds all of them in memory
SCHEDULES_OF_DEFINITION_MAX: Final = 20
SCHEDULE_WITH_BYTES_MAX: Final = 64 * KIB  # a leader keeps the parameters of all schedules in memory
SCHEDULE_QUEUED_MAX: Final = 100  # queued runs per schedule; further occurrences are skipped or wait
FIRES_KEPT: Final = 200  # occurrences in a schedule's history; its runs follow the normal retention
TIME_RESULTS_KEPT: Final = 10_000  # results of a schedule's latest occurrences, retained even if their runs are removed
FORMER_SCHEDULES_KEPT: Final = 100  # removed schedules per project whose history is retained
BACKFILL_TIMES_MAX: Final = 10_000  # occurrences in the range of one backfill
BACKFILL_PARALLEL_MAX: Final = 32
FIRES_AT_ONCE: Final = 100  # occurrences per Raft command, which blocks every master for about 20 ms

# --- triggers --------------------------------------------------------------------------------------------
EXPRESSION_CHARS_MAX: Final = 500
EXPRESSION_DEPTH_MAX: Final = 16
WEBHOOKS_MAX: Final = 1_000  # per cluster
WEBHOOK_CHARS_MAX: Final = 64 * KIB  # total size of a webhook's inputs, parameters and conditions
WEBHOOK_EVENTS_MAX: Final = 100
WEBHOOK_SECRET_CHARS_MIN: Final = 16
WEBHOOK_SECRET_CHARS_MAX: Final = 200
WEBHOOK_BODY_BYTES_MAX: Final = 32 * MIB  # GitHub sends up to 25 MB; forms may be twice as long, with escaped quotes
WEBHOOK_BODY_RATE_MIN_BYTES_S: Final = 1 * MIB  # enforced after 10 s; slower requests are dropped to free their slots
# Size of a push's commit list that is searched for changed files; decoding takes ten times as much memory.
WEBHOOK_COMMITS_BYTES_MAX: Final = 8 * MIB
# Payloads up to this size are decoded completely; larger ones are pruned to what the webhook uses.
WEBHOOK_SMALL_BYTES_MAX: Final = 1 * MIB
WEBHOOK_TINY_BYTES_MAX: Final = 64 * KIB  # every connection buffers this much of a body anyway
WEBHOOKS_AT_ONCE: Final = 32  # small bodies that a master receives and checks concurrently; others wait
WEBHOOKS_LARGE_AT_ONCE: Final = 2
# After this, the delivery is stored and processed later: senders wait only 5 to 10 s, and few retry.
WEBHOOK_ANSWER_S: Final = 4.0
DELIVERIES_KEPT_BYTES_MAX: Final = 512 * MIB  # per master; a delivery takes a few KiB
WEBHOOK_DELIVERY_CHARS_MAX: Final = 200  # length of the sender's delivery ID

AFTERS_MAX: Final = 1_000  # pipelines per cluster that have an `after` trigger
AFTERS_OF_DEFINITION_MAX: Final = 20
AFTERS_OF_PIPELINE_MAX: Final = 20  # downstream pipelines of one pipeline
UPSTREAM_PARAMETER_CHARS_MAX: Final = 4_096  # a longer parameter is missing from `.after.with`
AFTER_DEPTH_MAX: Final = 20  # runs in a chain; a longer chain must be an undetected cycle
AFTERS_AT_ONCE: Final = 100  # per Raft command

# --- environments ----------------------------------------------------------------------------------------
ENVIRONMENTS_MAX: Final = 10_000  # per project; each preview counts as an environment
DEPLOYMENTS_KEPT: Final = 100  # per environment; deployments outlive their runs, and new ones are compared with them
# Latest successful deployments per environment, whose runs and artifacts are exempt from retention.
RELEASES_KEPT: Final = 5

# --- waits -----------------------------------------------------------------------------------------------
WAIT_MAX_S: Final = 90 * 86_400
WAIT_PIPELINES_MAX: Final = 20
WAIT_PROBES_MAX: Final = 20_000  # each probe leaves a log, which stays on disk as long as the run's other logs
PROBES_KEPT: Final = 5  # the latest probes of a waiting task
OVERDUE_PROBE_CHECK_MS: Final = 60_000  # how often a probe that is running past its deadline is checked again
AWAITED_RUNS_MAX: Final = 2_000  # of one schedule; enough for a day if it fires every minute, or a month if hourly
AWAITED_OUTPUTS_CHARS_MAX: Final = 128 * KIB  # per waiting task, divided equally among its pipelines
#: The exit code with which a probe reports that its condition is not met yet: EX_TEMPFAIL of sysexits.h.
NOT_YET: Final = 75
WAITS_AT_ONCE: Final = 10  # per Raft command; each may carry outputs, or skip thousands of tasks

# --- approvals -------------------------------------------------------------------------------------------
APPROVAL_TIMEOUT_DEFAULT_S: Final = 7 * 86_400.0  # outlasts a long weekend
APPROVAL_TIMEOUT_MAX_S: Final = 90 * 86_400
APPROVALS_OF_RUN_MAX: Final = 100  # each approval may send a notification to every channel
APPROVERS_MAX: Final = 100  # entries in `by`; for more users there are roles and groups
APPROVAL_TEXT_CHARS_MAX: Final = 1_000  # length of an approval's message, and of the comment on a decision
APPROVAL_INPUTS_BYTES_MAX: Final = 16 * KIB  # the inputs are in the environment of every step of the task
APPROVALS_EXPIRED_AT_ONCE: Final = 20  # per Raft command; each expiry may skip thousands of tasks

# --- notifications ---------------------------------------------------------------------------------------
NOTICES_OF_DEFINITION_MAX: Final = 10
RECEIVERS_MAX: Final = 50  # channels per project; all of them are checked whenever a run finishes
NOTICES_WAITING_MAX: Final = 10_000  # per cluster, held in the leader's memory; above this, the oldest are dropped
NOTICES_AT_ONCE: Final = 32  # concurrent requests
NOTICES_TO_ONE_AT_ONCE: Final = 4  # concurrent requests per channel, so that a slow channel does not block the others
NOTICE_TRIES_MAX: Final = 10  # about 50 minutes; after a longer outage, the recipient can list the runs instead
NOTICE_AGE_MAX_MS: Final = 24 * 3_600 * 1_000  # older notifications are useless
NOTICE_WAIT_MIN_MS: Final = 1_000
NOTICE_WAIT_MAX_MS: Final = 600_000
NOTICE_RETRY_AFTER_MAX_MS: Final = 3_600_000  # the longest Retry-After delay that is honored
NOTICE_URL_CHARS_MAX: Final = 2_000
NOTICE_HEADERS_MAX: Final = 20
NOTICE_HEADERS_BYTES_MAX: Final = 4 * KIB
NOTICE_SECRET_CHARS_MAX: Final = 200
NOTICE_TEMPLATE_BYTES_MAX: Final = 16 * KIB
NOTICE_BODY_BYTES_MAX: Final = 64 * KIB  # size of a body after its template is rendered
MISSED_QUIET_MS: Final = 3_600_000  # minimum interval between notifications about a schedule's missed occurrences
# Interval between notifications while a schedule misses every occurrence. It is under a day, so that a daily schedule
# is reported every day.
MISSED_REMINDER_MS: Final = 23 * 3_600_000
NOTICE_TASKS_MAX: Final = 100  # tasks listed in the body of a notification
NOTICE_TASK_REASON_CHARS_MAX: Final = 200
# This much of a response is read and discarded; then the connection is closed.
NOTICE_ANSWER_BYTES_MAX: Final = 64 * KIB
NOTICE_CONNECT_S: Final = 5.0
NOTICE_TOTAL_S: Final = 15.0

# --- logs ------------------------------------------------------------------------------------------------
FRAME_BYTES_MAX: Final = 256 * KIB
FRAME_DELAY_S: Final = 0.02  # how long an agent buffers log output before it sends a frame
OUTBOX_BYTES_MAX: Final = 64 * MIB  # when full, the agent stops reading from the engine; it never drops logs
MASK_CHARS_MIN: Final = 8  # shorter secrets occur in ordinary text, and can be guessed anyway
ADDED_MASK_BYTES_MIN: Final = 4  # for `::add-mask::`, which is also used for one-time codes
ADDED_MASKS_MAX: Final = 100  # per attempt; each value may cause all masks to be compiled again
ADDED_MASKS_BYTES_MAX: Final = 64 * KIB  # all values of an attempt together
COMMAND_LINE_BYTES_MAX: Final = 64 * KIB  # a line with a workflow command, such as `::error::`
LOG_TAIL_BYTES_MAX: Final = 1 * MIB  # tail of a stream that exceeds its size limit, which the agent holds in memory
READERS_MAX: Final = 4_096  # concurrent log readers per master; each needs up to 100 KiB, or 360 KiB with TLS
SEARCHES_MAX: Final = 2  # concurrent searches on a master; each uses all available cores
SEARCH_WAIT_S: Final = 10.0  # how long a search waits for other searches to finish
SEARCH_S: Final = 10.0  # time limit of a search across runs; the response then indicates where to continue
FOUND_DEFAULT: Final = 1_000  # lines in the response to a search across runs
FOUND_MAX: Final = 100_000
READER_SILENT_S: Final = 180  # a reader that acknowledges nothing for this long is disconnected, and may resume later
# Total of the tails of all streams on an agent; above this, each tail is shortened.
LOG_TAILS_BYTES_MAX: Final = 32 * MIB

# --- artifacts, caches and reports -----------------------------------------------------------------------
BLOCK_BYTES_MAX: Final = 4 * MIB  # each block is one request, so an interrupted transfer repeats at most this much
BLOCKS_AT_ONCE: Final = 16  # blocks that a master holds in memory for agents, plus as many for other masters
BLOCK_READERS_MAX: Final = 32  # blocks held in memory for users' downloads
COMPARED_FILES_MAX: Final = 200_000  # of matrix jobs, which the leader compares for one task of an older agent
BLOCK_RATE_MIN_BYTES_S: Final = 16 * KIB  # slower transfers are dropped to free their slots
BUNDLE_FILES_MAX: Final = 1_000_000  # per artifact or cache; the file names alone then take 100 MB
ARTIFACTS_MAX: Final = 100  # per task
ARTIFACT_PATTERNS_MAX: Final = 100  # per artifact, cache or report
REPORT_FILES_MAX: Final = 10_000  # per attempt and report type; Maven writes one file per class
REPORT_FILES_BYTES_MAX: Final = 256 * MIB  # per report type; parsing this much takes a few seconds
REPORT_BYTES_MAX: Final = 64 * KIB  # size of the stored summary of an attempt's test reports
ANNOTATIONS_MAX: Final = 50  # per attempt; further ones are only counted
ANNOTATIONS_BYTES_MAX: Final = 32 * KIB  # their stored size
RUN_PROBLEMS_MAX: Final = 200  # annotations and failed tests of a run in one API response
SUMMARY_BYTES_MAX: Final = 64 * KIB  # per task, of the Markdown in $PISTAGE_SUMMARY
SUMMARY_PAGE_BYTES_MAX: Final = 128 * KIB  # per API response
RUN_SUMMARIES_BYTES_MAX: Final = MIB  # total for all tasks of a run
SPLIT_FILES_MAX: Final = 20_000  # per task with `split`; their durations then take 500 KB
SPLIT_JOBS_MAX: Final = 200
SPLIT_UNUSED_S: Final = 90 * 86_400  # durations and partitions are deleted once no run has renewed them for this long
PATTERN_CHARS_MAX: Final = 4_096  # the longest path that Linux accepts
CACHE_KEY_CHARS_MAX: Final = 500
CHECKPOINT_S_MIN: Final = 10.0  # minimum interval between checkpoints of an artifact; each one reads all its files
KEEP_FOREVER_S: Final = 10_000 * 366 * 86_400.0  # beyond the last date that Python can represent
CACHES_MAX: Final = 50_000  # total for all pipelines; above this, the least recently used caches are removed
CACHE_UNUSED_MS: Final = 90 * 86_400_000  # a cache that is unused for this long is removed
REUSE_DEFAULT_S: Final = 7 * 86_400.0  # default period during which a task's result can be reused
REUSE_MATCHES_MAX: Final = 20_000_000  # paths times patterns per run, which takes a few seconds to match
STORED_REMOVALS_MAX: Final = 1_000  # artifacts or caches removed per Raft command

# --- the session between agent and master ------------------------------------------------------------------
SESSION_MESSAGE_BYTES_MAX: Final = 8 * MIB
LEASE_MAX_S: Final = 3_600  # the longest lease that an agent may request
SILENCE_MAX_S: Final = 20.0  # after this, a silent agent gets no work, and a master that is cut off stops answering
SLOTS_DEFAULT_PER_CPU: Final = 4
REPORT_BATCH_MAX: Final = 256  # attempt events in one message from an agent

# --- shells ------------------------------------------------------------------------------------------------
SHELLS_MAX: Final = 200  # open debug shells per cluster
SHELLS_OF_USER_MAX: Final = 20
SHELLS_OF_ATTEMPT_MAX: Final = 10
SHELL_IDLE_S: Final = 1_800.0  # a shell is closed after this long without input or output
SHELL_PING_S: Final = 15.0
SHELL_SILENCE_S: Final = 60.0  # after this long without any frame, the peer is considered disconnected
SHELL_COMMAND_BYTES_MAX: Final = 100_000
DEBUGGERS_MAX: Final = 50  # users who opened a debug shell in one run

# --- the replicated log ----------------------------------------------------------------------------------
ENTRY_BYTES_MAX: Final = 8 * MIB  # enough for a plan and its pipeline file; masters send an entry in one message
UNCOMMITTED_BYTES_MAX: Final = 64 * MIB  # above this, requests get 503 with Retry-After
APPLY_BATCH_MAX: Final = 256  # entries that a master applies to its state in one batch
#: A finished run's details are compressed only up to this size. A single Raft command must compress all of them, and
#: every read must unpack them again.
COMPACTED_BYTES_MAX: Final = 8 * MIB
RECENT_PLANS_BYTES_MAX: Final = 512 * KIB  # total size of the pipeline files whose parsed form the planner caches
PEER_MESSAGE_BYTES_MAX: Final = 16 * MIB  # an append of 1 MiB, or of one entry that is larger
PEER_QUEUE_BYTES_MAX: Final = 32 * MIB  # above this, messages to that master are dropped, and Raft resends them

# --- repositories ------------------------------------------------------------------------------------------------

FORGES_MAX: Final = 100  # Git providers per project
REPOSITORIES_MAX: Final = 5_000  # per cluster
REPOSITORY_SCHEDULES_MAX: Final = 100  # total for the pipeline files of one repository
REPOSITORY_READERS_MAX: Final = 100  # waiting requests to list or start pipelines, per repository
REPOSITORY_EVENTS_KEPT: Final = 100  # per repository
REPOSITORY_PUSHES_KEPT: Final = 1_000  # records of who pushed, per repository; a run has its own copy of what it needs
# Commits of one push that are searched for merges. With more, it is not fully known who caused the push's runs.
PUSH_COMMITS_MAX: Final = 250
PUSHER_WAIT_MS: Final = 15_000  # how long to wait, after a commit arrives, for the Git provider to report who pushed it
PULL_REQUESTS_MAX: Final = 2_000  # open pull requests per repository
COMMENT_BYTES_MAX: Final = 60_000  # of the comment on a pull request; GitHub accepts 65,536 characters
COMMIT_FILES_MAX: Final = 100  # pipeline files per commit
COMMIT_FILES_BYTES_MAX: Final = 2 * MIB  # total size of a commit's pipeline files
COMMIT_MESSAGE_CHARS_MAX: Final = 4_000  # longer messages are truncated
CHANGED_PATHS_MAX: Final = 10_000  # with more changed paths, every `paths` filter matches
TREE_ANCESTORS_MAX: Final = 1_000  # commits of a working tree's history that may be the merge base of a remote run
HEADS_MAX: Final = 50_000  # branches and tags per repository
# Rate limit on a repository's events that start runs; its tags and its forks each have a separate allowance of this
# size.
EVENTS_A_MINUTE_MAX: Final = 120
