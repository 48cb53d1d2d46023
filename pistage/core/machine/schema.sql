-- The tables of the replicated state. Only pistage.core.machine writes them, and never from a clock or random source.
-- Long strings come last in their rows, because SQLite must read through a string to reach the columns after it.
-- Tables with long strings have a rowid, because otherwise every key comparison would read the whole row.

CREATE TABLE meta (
  key TEXT PRIMARY KEY,
  value TEXT NOT NULL
) WITHOUT ROWID;

-- The addresses of the masters. The Raft membership, including which masters vote, is stored in `meta`.
CREATE TABLE master (
  id TEXT PRIMARY KEY,
  url TEXT NOT NULL,
  version TEXT NOT NULL,
  command_version INTEGER NOT NULL,
  at INTEGER NOT NULL
) WITHOUT ROWID;

-- User accounts and service accounts.
CREATE TABLE user (
  name TEXT PRIMARY KEY,
  kind TEXT NOT NULL, -- local, sso or service
  is_operator INTEGER NOT NULL,
  is_operator_by_group INTEGER NOT NULL, -- as of the last single sign-on login
  subject TEXT, -- the user's issuer and subject at the single sign-on provider
  password TEXT, -- Argon2id hash
  request_key TEXT, -- idempotency key of the request that added the user
  owner TEXT NOT NULL, -- who added the user
  at INTEGER NOT NULL,
  groups TEXT NOT NULL, -- JSON list, as of the last single sign-on login
  groups_at INTEGER, -- time of that login; NULL if it was before command version 5
  demoted_in TEXT NOT NULL DEFAULT '[]', -- JSON list of projects in which an admin may have demoted the user since
  is_own_subject INTEGER NOT NULL DEFAULT 0 -- 1: the user set `subject` through a link of their own
);
CREATE UNIQUE INDEX user_by_subject ON user (subject) WHERE subject IS NOT NULL;

-- Former user names. Triggers and secrets may still refer to them, so single sign-on never assigns them again.
CREATE TABLE former_user (
  name TEXT PRIMARY KEY,
  user TEXT -- current name of the renamed user; '' once that user is removed; NULL if there was no rename
) WITHOUT ROWID;
CREATE INDEX former_user_of ON former_user (user) WHERE user IS NOT NULL;

-- External accounts of users, with one row per login name. They grant no access: only `user.subject` can log in.
CREATE TABLE linked_account (
  user TEXT NOT NULL,
  provider TEXT NOT NULL, -- URL of a Git provider or single sign-on issuer
  account_id TEXT NOT NULL, -- '' if only the login is known
  login TEXT NOT NULL, -- in lower case; '' if only the id is known
  at INTEGER NOT NULL,
  is_self INTEGER NOT NULL DEFAULT 0, -- the user made the link, so it proves nothing about other accounts
  PRIMARY KEY (user, provider, account_id, login, is_self)
) WITHOUT ROWID;

-- Project roles. If a user has both a manually assigned and a group-based role, the higher one applies.
CREATE TABLE member (
  user TEXT NOT NULL,
  project TEXT NOT NULL,
  is_by_group INTEGER NOT NULL,
  role TEXT NOT NULL,
  owner TEXT NOT NULL, -- who assigned the role
  at INTEGER NOT NULL,
  PRIMARY KEY (user, project, is_by_group)
) WITHOUT ROWID;
CREATE INDEX member_by_project ON member (project, user);

-- API tokens. Only their digests are stored.
CREATE TABLE token (
  digest TEXT PRIMARY KEY,
  id TEXT NOT NULL,
  user TEXT NOT NULL,
  project TEXT, -- NULL: valid for all of the user's projects
  role TEXT, -- the highest role that the token grants; NULL: the user's own role
  owner TEXT NOT NULL, -- who created the token
  made_at INTEGER NOT NULL,
  ends_at INTEGER NOT NULL,
  used_at INTEGER, -- may lag by some minutes; NULL before the first use
  known_by TEXT, -- JSON list of other users who have seen this token, or the token that created it
  name TEXT NOT NULL, -- describes the token's purpose
  scope TEXT -- JSON of the TokenScope; NULL for a token with its user's roles
) WITHOUT ROWID;
CREATE UNIQUE INDEX token_by_id ON token (id);
CREATE INDEX token_by_user ON token (user, id);

-- Projects that a command added or changed. Projects in the masters' configuration exist without a row.
CREATE TABLE project (
  name TEXT PRIMARY KEY,
  is_public INTEGER NOT NULL,
  uses_shared_agents INTEGER NOT NULL, -- shared agents are those not assigned to any project
  runs INTEGER, -- this and the next four columns are the quota; NULL means no limit
  cpus_milli INTEGER,
  memory_bytes INTEGER,
  gpus INTEGER,
  stored_bytes INTEGER,
  owner TEXT NOT NULL, -- who added the project
  at INTEGER NOT NULL,
  is_strict INTEGER NOT NULL DEFAULT 0
) WITHOUT ROWID;

-- Browser sessions. Only digests of the session secrets and link codes are stored.
CREATE TABLE login (
  digest TEXT PRIMARY KEY, -- digest of the secret in the session cookie
  owner TEXT NOT NULL,
  made_at INTEGER NOT NULL,
  used_at INTEGER NOT NULL, -- may lag by some minutes
  ends_at INTEGER NOT NULL, -- expiry time, extended by use
  is_invited INTEGER NOT NULL DEFAULT 0 -- 1: started from an invitation, and has not set a password yet
) WITHOUT ROWID;
CREATE INDEX login_by_use ON login (used_at, digest);

-- Single-use login links. A link is deleted when it is used.
CREATE TABLE login_link (
  digest TEXT PRIMARY KEY, -- digest of the link's code
  owner TEXT NOT NULL,
  ends_at INTEGER NOT NULL,
  inviter TEXT -- who created the link, if it is a user's invitation
) WITHOUT ROWID;

-- Secrets. Each value is encrypted with a data key, which is encrypted with the cluster key.
CREATE TABLE secret (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  version INTEGER NOT NULL,
  data_key TEXT NOT NULL,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL, -- time of the last change
  value_index INTEGER NOT NULL DEFAULT 0, -- log index at which the value was set; 0 if older masters set it
  rule TEXT NOT NULL, -- JSON of the SecretRule
  sealed TEXT NOT NULL,
  PRIMARY KEY (project, name)
);
CREATE INDEX secret_by_key ON secret (data_key);

-- Data keys. A key is deleted once no secret uses it.
CREATE TABLE data_key (
  id TEXT PRIMARY KEY,
  wrapped_by TEXT NOT NULL, -- fingerprint of the cluster key that decrypts this key
  at INTEGER NOT NULL,
  wrapped TEXT NOT NULL
) WITHOUT ROWID;

-- Agent join tokens, and the credentials of the agents that joined. Only digests of their secrets are stored.
CREATE TABLE agent_invitation (
  digest TEXT PRIMARY KEY, -- digest of the join token's secret
  owner TEXT NOT NULL,
  ends_at INTEGER NOT NULL,
  agents_max INTEGER NOT NULL,
  token TEXT, -- digest of the cluster token at creation; NULL if created by older masters, until AdoptAdmissions
  maker TEXT, -- digest of the credential that created the join token; NULL for the cluster token
  once TEXT, -- 'fresh' if its agents run only one task each; otherwise NULL
  name TEXT, -- the agent name that it grants; NULL allows any unused name
  labels TEXT, -- JSON of the labels that it grants; NULL as long as `token` is NULL
  projects TEXT -- JSON list of the projects that its agents are assigned to; NULL for shared agents
) WITHOUT ROWID;
CREATE TABLE agent_credential (
  digest TEXT PRIMARY KEY, -- digest of the agent's own secret
  agent_id TEXT NOT NULL,
  invitation TEXT NOT NULL,
  at INTEGER NOT NULL, -- time of enrollment, or a later time at which the agent was still registered
  revoked_at INTEGER,
  once TEXT, -- for a one-task agent: fresh, then spent; otherwise NULL
  granted_from INTEGER, -- log index of the grant; NULL if older masters enrolled the agent, until AdoptAdmissions
  name TEXT, -- the agent's name; NULL until it has connected
  granted_name TEXT, -- this and the next column are copied from the join token
  labels TEXT
) WITHOUT ROWID;
CREATE INDEX agent_credential_of ON agent_credential (agent_id);
CREATE INDEX agent_credential_named ON agent_credential (name);
CREATE INDEX agent_credential_valid ON agent_credential (granted_name) WHERE revoked_at IS NULL;
CREATE INDEX agent_credential_by ON agent_credential (invitation);

-- Idempotency keys of run submissions, with their results.
CREATE TABLE request (
  key TEXT PRIMARY KEY,
  sha256 TEXT NOT NULL,
  at INTEGER NOT NULL,
  runs TEXT NOT NULL -- JSON: [id, number] of each run that the request created
);
CREATE INDEX request_by_age ON request (at, key);

CREATE TABLE action (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  version INTEGER NOT NULL,
  sha256 TEXT NOT NULL,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL,
  allows_untrusted INTEGER NOT NULL DEFAULT 1, -- same for all versions; 1 for actions from before command version 5
  is_accepted INTEGER NOT NULL DEFAULT 1, -- 0: the action gets no bound secrets until an admin accepts it
  text TEXT NOT NULL,
  PRIMARY KEY (project, name, version)
);

-- The last run number ("#42") assigned for each pipeline.
CREATE TABLE pipeline (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  last_number INTEGER NOT NULL,
  short_name TEXT, -- for a working tree's pipeline: its name without the tree's name
  PRIMARY KEY (project, name)
) WITHOUT ROWID;
CREATE INDEX pipeline_by_short_name ON pipeline (project, short_name) WHERE short_name IS NOT NULL;

CREATE TABLE run (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  number INTEGER NOT NULL,
  owner TEXT NOT NULL,
  known_by TEXT, -- JSON list of the other users who created the API token that `owner` used
  started_by TEXT NOT NULL, -- JSON of its Trigger
  schedule_id TEXT, -- the schedule that created the run; `nominal` is the scheduled time
  nominal INTEGER,
  state TEXT NOT NULL,
  reason TEXT NOT NULL,
  priority INTEGER NOT NULL,
  queue TEXT NOT NULL,
  concurrency TEXT, -- the concurrency group, prefixed with its project
  concurrency_limit INTEGER NOT NULL, -- how many runs of the group may run at once; 0 without a group
  retry_of TEXT, -- the run that this run retries
  earlier_owners TEXT, -- JSON list of the initiators of the runs that it retries or follows
  causes TEXT, -- JSON of the Causes of this run and of those runs; NULL if only users started it
  notes TEXT NOT NULL, -- JSON list of notes to show to users
  cancel_reason TEXT, -- set once cancellation was requested
  is_pinned INTEGER NOT NULL, -- 1: the logs are exempt from retention
  output_bytes INTEGER, -- total size of the logs, set when the run finishes
  output_dropped_at INTEGER, -- set once the logs are deleted
  output_dropped_reason TEXT NOT NULL,
  is_untrusted INTEGER, -- 1: an external contributor may have caused this run; downstream runs inherit it
  stranger TEXT, -- identifies that contributor, whose runs share caches and concurrency groups only with each other
  debugged TEXT, -- JSON of its DebugMark, if a user had a debug shell in this run or in one that it derives from
  needs_approval INTEGER, -- 1: the run is from a fork, and nothing runs until its first task is approved
  repository_id TEXT, -- scope of its secrets, caches and concurrency groups; a re-added repository has a new id
  repository TEXT, -- this and the next five columns come from the plan's GitFacts; NULL if it has none
  git_event TEXT,
  git_file TEXT,
  git_ref TEXT,
  git_commit TEXT,
  pull_request INTEGER,
  created_at INTEGER NOT NULL,
  started_at INTEGER,
  finished_at INTEGER,
  timezone TEXT, -- time zone of the schedule that `nominal` belongs to
  caption TEXT, -- JSON of the plan's Caption, for run lists
  is_backfill INTEGER NOT NULL DEFAULT 0, -- 1: the run is for a past date, or is downstream of such a run
  is_delayed INTEGER NOT NULL DEFAULT 0, -- 1: queued in its concurrency group behind a backfill or a delayed run
  failed_before TEXT NOT NULL DEFAULT '[]', -- JSON: tasks that last failed for this commit, file and ref
  is_undeployed INTEGER NOT NULL DEFAULT 0, -- 1: cancelled only because of deployments that its check ignores
  is_parked INTEGER, -- 1: the run only waits, and holds no slot of its queue or its project
  probe_log_bytes INTEGER, -- the size of the logs of the probes whose attempts were deleted
  idle_since INTEGER, -- set while the run only waits for approvals
  idle_ms INTEGER NOT NULL DEFAULT 0, -- idle time from the run's start until idle_since or its end
  idle_before_start_ms INTEGER NOT NULL DEFAULT 0,
  identity TEXT, -- its action's SHA-256, or its repository's doubtful standing, when the original run was created
  task_counts TEXT, -- for a compacted run, JSON: the number of tasks in each state; otherwise NULL
  postponed_to INTEGER, -- replaces finished_at as the time from which `compact_after` is counted
  plan TEXT NOT NULL, -- JSON of the Plan without its tasks, which are in task.spec
  source TEXT NOT NULL -- the pipeline file as submitted; '' if compaction has moved it to `definition`
);
CREATE UNIQUE INDEX run_by_schedule ON run (schedule_id, nominal) WHERE schedule_id IS NOT NULL;
CREATE INDEX run_by_state ON run (state, id);
-- Includes the immutable columns that run lists filter by.
CREATE INDEX run_by_project ON run (project, id, name, queue, owner, started_by);
CREATE INDEX run_by_project_and_state ON run (project, state, id);
CREATE INDEX run_by_name ON run (project, name, id);
CREATE INDEX run_by_name_and_state ON run (project, name, state, id);
CREATE INDEX run_by_owner ON run (project, owner, id);
CREATE INDEX run_by_queue ON run (project, queue, id);
CREATE INDEX run_by_starter ON run (project, IIF(json_valid(started_by), json_extract(started_by, '$.kind'), ''), id);
-- Who started a run: a user's name, or '@' and the login that pushed.
CREATE INDEX run_by_actor ON run (project, CASE
  WHEN IIF(json_valid(started_by), json_extract(started_by, '$.kind'), '') IN ('api', 'retry') THEN owner
  WHEN IIF(json_valid(started_by), json_extract(started_by, '$.kind'), '') = 'repository' AND json_valid(plan)
  THEN '@' || lower(json_extract(plan, '$.git.sender')) END, id);
CREATE INDEX run_of_branch_or_tag ON run (project, name, id)
  WHERE repository_id IS NOT NULL AND pull_request IS NULL AND retry_of IS NULL;
CREATE INDEX run_of_working_tree ON run (project, owner, id) WHERE git_event = 'local' AND retry_of IS NULL;
CREATE INDEX run_by_scheduled_time ON run (project, name, IIF(json_valid(plan), json_extract(plan, '$.scheduled.at'), NULL))
  WHERE IIF(json_valid(plan), json_extract(plan, '$.scheduled.at'), NULL) IS NOT NULL;
CREATE INDEX run_by_group ON run (concurrency, state, id) WHERE concurrency IS NOT NULL;
CREATE INDEX run_by_event ON run (project, git_event, state, id) WHERE git_event IS NOT NULL;
CREATE INDEX run_by_repository ON run (project, repository, git_event, state, id) WHERE repository IS NOT NULL;
CREATE INDEX run_by_ref ON run (project, repository, git_ref, git_event, state, id) WHERE repository IS NOT NULL;
CREATE INDEX run_by_ref_alone ON run (project, git_ref, git_event, state, id) WHERE git_ref IS NOT NULL;
CREATE INDEX run_by_file ON run (project, repository, git_ref, git_file, id) WHERE repository IS NOT NULL;
CREATE INDEX run_by_name_and_ref ON run (project, name, git_ref, id) WHERE repository_id IS NOT NULL;
CREATE INDEX run_by_commit ON run (project, git_commit, git_file, id) WHERE git_commit IS NOT NULL;
CREATE INDEX run_by_pull_request ON run (project, pull_request, repository, id) WHERE pull_request IS NOT NULL;
CREATE INDEX run_by_deadline ON run (started_at + CAST(1000 * json_extract(plan, '$.run_timeout_s') AS INTEGER))
  WHERE state = 'running' AND cancel_reason IS NULL
  AND IIF(json_valid(plan), json_extract(plan, '$.run_timeout_s'), NULL) NOT NULL;
CREATE INDEX run_in_queue ON run (queue) WHERE state = 'running';
CREATE UNIQUE INDEX run_by_number ON run (project, name, number);
CREATE INDEX run_with_logs ON run (id) WHERE output_dropped_at IS NULL AND COALESCE(started_at, finished_at) IS NOT NULL;
CREATE INDEX run_by_drop ON run (output_dropped_at, id) WHERE output_dropped_at IS NOT NULL;
CREATE INDEX run_to_drop ON run (project, name, is_untrusted IS NOT NULL, finished_at, id)
  WHERE finished_at IS NOT NULL AND output_dropped_at IS NULL AND is_pinned = 0;
CREATE INDEX run_to_remove ON run (project, name, is_untrusted IS NOT NULL, id)
  WHERE finished_at IS NOT NULL AND is_pinned = 0;
CREATE INDEX run_to_compact ON run (COALESCE(postponed_to, finished_at))
  WHERE finished_at IS NOT NULL AND task_counts IS NULL;

-- The details of finished runs, in the format of `history/packing.py`. They replace rows of the tables in
-- `history/details.py`.
CREATE TABLE compacted_run (
  run_id TEXT PRIMARY KEY,
  source_id INTEGER, -- the definition with its pipeline file; NULL if the file is in `run.source`
  specs_id INTEGER NOT NULL, -- the definition with the JSON list of its tasks' `spec`
  details BLOB NOT NULL
);
CREATE INDEX compacted_run_by_source ON compacted_run (source_id);
CREATE INDEX compacted_run_by_specs ON compacted_run (specs_id);

-- The number of finished runs that wait for compaction, except those that are postponed to INSTANT_MAX. It has one row.
CREATE TABLE compaction_backlog (count INTEGER NOT NULL);
INSERT INTO compaction_backlog (count) VALUES (0);
CREATE TRIGGER backlog_added AFTER INSERT ON run
WHEN new.finished_at IS NOT NULL AND new.task_counts IS NULL AND new.postponed_to IS NOT 253402300799999 BEGIN
  UPDATE compaction_backlog SET count = count + 1;
END;
CREATE TRIGGER backlog_moved AFTER UPDATE OF finished_at, task_counts, postponed_to ON run BEGIN
  UPDATE compaction_backlog SET count = count
    + (new.finished_at IS NOT NULL AND new.task_counts IS NULL AND new.postponed_to IS NOT 253402300799999)
    - (old.finished_at IS NOT NULL AND old.task_counts IS NULL AND old.postponed_to IS NOT 253402300799999);
END;
CREATE TRIGGER backlog_removed AFTER DELETE ON run
WHEN old.finished_at IS NOT NULL AND old.task_counts IS NULL AND old.postponed_to IS NOT 253402300799999 BEGIN
  UPDATE compaction_backlog SET count = count - 1;
END;

-- Texts that compacted runs share. A row is deleted with its last run.
CREATE TABLE definition (
  id INTEGER PRIMARY KEY,
  sha256 BLOB NOT NULL,
  secret_inputs TEXT NOT NULL, -- the names of the secret inputs in the text, separated by spaces
  packed BLOB NOT NULL -- the text, compressed with zlib
);
CREATE UNIQUE INDEX definition_by_digest ON definition (sha256);

CREATE TABLE task (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  name TEXT NOT NULL,
  state TEXT NOT NULL,
  reason TEXT NOT NULL,
  needs TEXT NOT NULL, -- JSON list of names
  run_when TEXT NOT NULL, -- success, failure or always
  is_skip_planned INTEGER NOT NULL, -- 1: skipped by the plan, 2: skipped at run time; neither blocks dependents
  gang TEXT,
  has_volumes INTEGER NOT NULL, -- 1: the task's data exists only on the agent of its co-located tasks
  volume_loss TEXT, -- the Reason, if volumes that it shares were lost before it finished
  slot TEXT, -- JSON, for a task with `concurrency`; see `slot_column`
  demand TEXT NOT NULL, -- JSON of its Demand
  queue_timeout_ms INTEGER, -- how long the task may wait for an agent
  cancel_reason TEXT, -- set once cancellation of this task was requested
  cleanup_until INTEGER, -- deadline for cleanup work, after the task or its run was cancelled
  kept_from TEXT, -- the original run, if the task was carried over or reused
  kept_position INTEGER, -- position of the original task if its result is reused; otherwise the position is the same
  reuse_state TEXT, -- NULL without `reuse`; otherwise waiting, due (the leader must compute its key), hit or miss
  leg_of INTEGER, -- for a matrix job: the position of its matrix
  legs_max INTEGER, -- for a matrix: how many of its jobs may run at once
  call_of INTEGER, -- for a called task or an item: the position of its call
  call_kind TEXT, -- for a call, what its members are: tasks or items. A call also has `legs_max`
  fails_fast INTEGER, -- for a matrix, 1: the first failed job cancels the others
  may_fail INTEGER, -- 1: a failure counts as a success for the run and for dependent tasks; 2: its call may fail
  late_state TEXT, -- NULL if the leader has nothing to resolve, such as runtime expressions; else waiting, due or known
  cpus_milli INTEGER NOT NULL,
  memory_bytes INTEGER NOT NULL,
  gpus INTEGER NOT NULL,
  ready_at INTEGER NOT NULL, -- earliest time at which the task may be scheduled
  attempts INTEGER NOT NULL,
  failures TEXT NOT NULL, -- JSON: failure class -> count
  attempt_id TEXT, -- the current attempt, or the last one
  wait_since INTEGER, -- when its `wait` began
  wait_until INTEGER, -- the deadline of that wait
  wait_due_at INTEGER, -- when the leader must check the wait; NULL once a wait for runs or a time is satisfied
  wait_schedules TEXT, -- JSON: the ids of the schedules whose results it waits for; empty if any may matter
  wait_version INTEGER, -- counts the changes of those results
  unplaced_at INTEGER, -- since when its attempt has been waiting for capacity on its agent; otherwise NULL
  started_at INTEGER,
  finished_at INTEGER,
  spec TEXT NOT NULL, -- JSON of the Task; '' for a matrix job, which uses that of its matrix
  PRIMARY KEY (run_id, position)
);
CREATE INDEX task_by_state ON task (state, run_id);
-- The cleanup tasks of cancelled runs.
CREATE INDEX task_cleaning ON task (cleanup_until)
  WHERE cleanup_until IS NOT NULL AND cancel_reason IS NULL AND finished_at IS NULL;

CREATE INDEX task_unplaced ON task (run_id, position) WHERE unplaced_at IS NOT NULL;
CREATE INDEX task_with_slot ON task (run_id, position) WHERE slot IS NOT NULL AND state = 'running';
CREATE INDEX task_leg_waiting ON task (run_id, leg_of) WHERE state = 'pending' AND wait_until IS NOT NULL;
CREATE INDEX task_waiting ON task (wait_due_at, wait_schedules) WHERE wait_due_at IS NOT NULL AND finished_at IS NULL;
CREATE INDEX task_leg ON task (run_id, leg_of, state) WHERE leg_of IS NOT NULL;
CREATE INDEX task_matrix ON task (run_id, state) WHERE legs_max IS NOT NULL;
CREATE INDEX task_member ON task (run_id, call_of, state, late_state, position) WHERE call_of IS NOT NULL;
CREATE INDEX task_called ON task (run_id, name, position) WHERE call_of IS NOT NULL;
CREATE INDEX task_due ON task (run_id, position) WHERE late_state = 'due' AND state = 'pending';
CREATE INDEX task_split_due ON task (run_id, position) WHERE late_state = 'due' AND state = 'pending'
  AND IIF(json_valid(spec), json_type(spec, '$.split') IS 'object', 0);
CREATE INDEX task_unchanged_due ON task (run_id, position) WHERE late_state = 'due' AND state = 'pending'
  AND COALESCE(IIF(json_valid(spec), json_extract(spec, '$.unchanged_since'), NULL), '') != '';
CREATE INDEX task_key_due ON task (run_id, position) WHERE reuse_state = 'due' AND state = 'pending';

-- Copies of some columns of the tasks that were carried over or reused. They remain when the run is compacted.
CREATE TABLE kept_task (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  kept_from TEXT NOT NULL,
  kept_position INTEGER,
  finished_at INTEGER,
  PRIMARY KEY (run_id, position)
) WITHOUT ROWID;
CREATE INDEX kept_task_by_origin ON kept_task (kept_from, kept_position, run_id);
CREATE TRIGGER task_kept AFTER UPDATE OF kept_from, finished_at ON task WHEN new.kept_from IS NOT NULL BEGIN
  INSERT OR REPLACE INTO kept_task (run_id, position, kept_from, kept_position, finished_at)
  VALUES (new.run_id, new.position, new.kept_from, new.kept_position, new.finished_at);
END;

-- The number of runs and tasks in each state, maintained by triggers so that queries need not count them.
CREATE TABLE run_count (
  state TEXT NOT NULL,
  queue TEXT NOT NULL, -- this and the next column are '' for finished runs
  project TEXT NOT NULL,
  count INTEGER NOT NULL, -- never 0
  PRIMARY KEY (state, queue, project)
) WITHOUT ROWID;
CREATE TABLE task_count (
  state TEXT PRIMARY KEY,
  count INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TRIGGER run_added AFTER INSERT ON run BEGIN
  INSERT INTO run_count (state, queue, project, count)
  VALUES (new.state, IIF(new.finished_at IS NULL, new.queue, ''), IIF(new.finished_at IS NULL, new.project, ''), 1)
  ON CONFLICT (state, queue, project) DO UPDATE SET count = count + 1;
END;
CREATE TRIGGER run_moved AFTER UPDATE OF state, queue, project, finished_at ON run BEGIN
  INSERT INTO run_count (state, queue, project, count)
  VALUES (new.state, IIF(new.finished_at IS NULL, new.queue, ''), IIF(new.finished_at IS NULL, new.project, ''), 1)
  ON CONFLICT (state, queue, project) DO UPDATE SET count = count + 1;
  UPDATE run_count SET count = count - 1 WHERE (state, queue, project)
    = (old.state, IIF(old.finished_at IS NULL, old.queue, ''), IIF(old.finished_at IS NULL, old.project, ''));
END;
CREATE TRIGGER run_removed AFTER DELETE ON run BEGIN
  UPDATE run_count SET count = count - 1 WHERE (state, queue, project)
    = (old.state, IIF(old.finished_at IS NULL, old.queue, ''), IIF(old.finished_at IS NULL, old.project, ''));
END;
CREATE TRIGGER run_count_emptied AFTER UPDATE ON run_count WHEN new.count = 0 BEGIN
  DELETE FROM run_count WHERE (state, queue, project) = (new.state, new.queue, new.project);
END;
CREATE TRIGGER task_added AFTER INSERT ON task BEGIN
  INSERT INTO task_count (state, count) VALUES (new.state, 1) ON CONFLICT (state) DO UPDATE SET count = count + 1;
END;
CREATE TRIGGER task_moved AFTER UPDATE OF state ON task BEGIN
  INSERT INTO task_count (state, count) VALUES (new.state, 1) ON CONFLICT (state) DO UPDATE SET count = count + 1;
  UPDATE task_count SET count = count - 1 WHERE state = old.state;
END;
CREATE TRIGGER task_removed AFTER DELETE ON task BEGIN
  UPDATE task_count SET count = count - 1 WHERE state = old.state;
END;
-- The totals of run_count by state. run_count itself can be large, since it has a row per queue in use.
CREATE TABLE run_total (
  state TEXT PRIMARY KEY,
  count INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TRIGGER run_total_added AFTER INSERT ON run BEGIN
  INSERT INTO run_total (state, count) VALUES (new.state, 1) ON CONFLICT (state) DO UPDATE SET count = count + 1;
END;
CREATE TRIGGER run_total_moved AFTER UPDATE OF state ON run BEGIN
  INSERT INTO run_total (state, count) VALUES (new.state, 1) ON CONFLICT (state) DO UPDATE SET count = count + 1;
  UPDATE run_total SET count = count - 1 WHERE state = old.state;
END;
CREATE TRIGGER run_total_removed AFTER DELETE ON run BEGIN
  UPDATE run_total SET count = count - 1 WHERE state = old.state;
END;
CREATE TRIGGER run_total_emptied AFTER UPDATE ON run_total WHEN new.count = 0 BEGIN
  DELETE FROM run_total WHERE state = new.state;
END;

-- Task values that become known during a run.
CREATE TABLE task_values (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  late TEXT NOT NULL, -- JSON list of the values of its runtime expressions, in plan order
  matrix TEXT, -- JSON: a matrix job's values, by name
  outputs TEXT NOT NULL, -- JSON: the outputs of its steps, by name; '' until the task finishes
  awaited TEXT, -- JSON: the ids and outputs of the runs that the task waited for
  rerun TEXT, -- JSON of the Rerun, if the next attempt of a job with `split` may run only its failed files
  PRIMARY KEY (run_id, position)
);

-- The leader's reuse decisions for tasks with `reuse`.
CREATE TABLE task_key (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  key TEXT NOT NULL, -- the reuse key; '' if the inputs are unknown, or the run may not access them
  files TEXT NOT NULL, -- digest of the task's files in a working tree, which its agent must confirm
  decided INTEGER NOT NULL, -- the log index of the hit or miss
  reason TEXT NOT NULL, -- reason for a miss
  files_key TEXT NOT NULL DEFAULT '', -- a digest of the task's name and checkout, without its other inputs
  patterns TEXT NOT NULL DEFAULT '[]', -- JSON list of the `reuse.paths` patterns that match files
  images TEXT NOT NULL, -- JSON: the ids of the images that the task passed with, by name
  inputs TEXT NOT NULL, -- JSON: for a miss, the digest of each input, by name
  PRIMARY KEY (run_id, position)
);
CREATE INDEX task_key_missed ON task_key (key, decided) WHERE reason != '';

-- Approval requests for tasks, and their decisions.
CREATE TABLE approval (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL, -- position of the task; matrix jobs use the approval of their matrix
  project TEXT NOT NULL,
  task TEXT NOT NULL,
  state TEXT NOT NULL, -- waiting, approved, rejected, expired or withdrawn
  asked_at INTEGER NOT NULL,
  until INTEGER NOT NULL,
  decided_at INTEGER, -- when the request stopped waiting
  decided_by TEXT,
  approver TEXT, -- JSON of the Approver at the time of the decision
  comment TEXT NOT NULL,
  message TEXT NOT NULL,
  terms TEXT NOT NULL, -- JSON of the ApprovalTerms
  unknown_starter TEXT NOT NULL DEFAULT '', -- why some initiators of the run are unknown; '' if all are known
  first_approver TEXT, -- the first approver's name, if two approvers are required
  secret_versions TEXT, -- JSON list of its secrets' versions at request time; NULL if older masters requested it
  environment_approvers TEXT, -- JSON list at request time; NULL if the task does not deploy, and for a confirmation
  inputs TEXT NOT NULL, -- JSON: the approver's input strings, by name
  PRIMARY KEY (run_id, position)
);
CREATE INDEX approval_waiting ON approval (project, run_id, position) WHERE state = 'waiting';
CREATE INDEX approval_by_end ON approval (until, run_id, position) WHERE state = 'waiting';

-- Deployment targets. Only one task at a time can deploy to each.
CREATE TABLE environment (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  fence INTEGER NOT NULL, -- log index of the last change to its history or rule; initially 0
  is_known INTEGER NOT NULL, -- 0: no deployment has started since a restore; 2: only one has
  home_id TEXT, -- the repository of the last protected deployment
  rule TEXT NOT NULL, -- JSON of the EnvironmentRule
  scope TEXT NOT NULL DEFAULT '', -- the name of its repository; empty if the project shares it
  created_index INTEGER NOT NULL DEFAULT 0, -- log index of its creation; 0 before command version 6
  freeze_reason TEXT NOT NULL DEFAULT '', -- empty unless it is frozen
  frozen_by TEXT NOT NULL DEFAULT '',
  rollback_run TEXT NOT NULL DEFAULT '', -- the title of the rollback that has paused it
  lost_run TEXT NOT NULL DEFAULT '', -- the title of the run whose lost deployment has paused it
  PRIMARY KEY (project, name, scope)
);

-- Tasks with `deploys`. A started deployment outlives its run, so it duplicates some columns of the run.
CREATE TABLE deployment (
  id INTEGER PRIMARY KEY, -- in order of run creation
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL, -- position of the task; matrix jobs use the deployment of their matrix
  project TEXT NOT NULL,
  environment TEXT NOT NULL,
  state TEXT NOT NULL, -- a DeploymentState or the task's final state; skipped if it is not part of the history
  age INTEGER NOT NULL, -- id of the first deployment in its chain of retries; a rollback starts a new chain
  release INTEGER NOT NULL, -- equal for deployments with the same contents; otherwise like `age`, also for rollbacks
  begun INTEGER, -- sequence number among the environment's deployments that acquired the lock
  is_rollback INTEGER NOT NULL,
  is_protected INTEGER NOT NULL, -- 1: started from the default branch, or allowed by the environment's rule
  is_stale INTEGER NOT NULL, -- 1: awaits a verdict from the leader
  is_kept INTEGER NOT NULL, -- 1: one of the latest successes, which are exempt from retention
  pipeline TEXT NOT NULL,
  number INTEGER NOT NULL,
  task TEXT NOT NULL,
  repository_id TEXT,
  repository TEXT,
  ref TEXT,
  commit_id TEXT,
  started_by TEXT NOT NULL, -- @LOGIN of the pusher if the Git provider reported it; else the closed pull request or the owner
  approved_by TEXT,
  confirmed_fence INTEGER, -- the environment's fence when an admin confirmed the deployment order
  created_at INTEGER NOT NULL,
  begun_at INTEGER,
  finished_at INTEGER,
  problem TEXT NOT NULL, -- why the leader could not reach a verdict
  reason TEXT NOT NULL, -- reason for the final state
  scope TEXT NOT NULL DEFAULT '', -- the scope of its environment
  contents TEXT NOT NULL DEFAULT '', -- digest of what its task receives; empty if unknown
  watched_contents TEXT NOT NULL DEFAULT '', -- like `contents`, with only the files in the task's `paths`
  tests TEXT, -- the positions of the tasks that test it, as in ",1,2,"; NULL once it is replaced
  is_retirement INTEGER NOT NULL DEFAULT 0, -- 1: its task removes the environment
  allowed TEXT NOT NULL DEFAULT '', -- the kinds of pauses that it may pass, concatenated
  is_untested INTEGER NOT NULL DEFAULT 0, -- 1: it has tests that have not passed
  url TEXT NOT NULL DEFAULT '' -- its task's output `environment_url`
);
CREATE UNIQUE INDEX deployment_by_run ON deployment (run_id, position);
CREATE INDEX deployment_by_environment ON deployment (project, environment, scope, id);
CREATE INDEX deployment_by_number ON deployment (project, environment, scope, begun);
CREATE INDEX deployment_by_pipeline ON deployment (project, environment, scope, pipeline);
CREATE INDEX deployment_by_state ON deployment (state, project, environment, scope, begun);
CREATE INDEX deployment_stale ON deployment (project, environment, scope) WHERE is_stale;
CREATE INDEX deployment_kept ON deployment (project, environment, scope) WHERE is_kept;
CREATE INDEX deployment_tested ON deployment (project, environment, scope) WHERE tests IS NOT NULL;

CREATE TABLE attempt (
  id TEXT PRIMARY KEY,
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL, -- position of its task
  number INTEGER NOT NULL,
  agent_id TEXT NOT NULL,
  fence INTEGER NOT NULL, -- the log index of its assignment
  state TEXT NOT NULL, -- queued until the agent accepts it, then running, then its final state
  failure TEXT,
  exit_code INTEGER,
  reason TEXT NOT NULL,
  runtime TEXT NOT NULL,
  is_returned INTEGER, -- 1: given back before it started, so it is no failure and pins no co-located tasks
  assigned_at INTEGER NOT NULL,
  started_at INTEGER,
  finished_at INTEGER,
  placed_at INTEGER, -- when it stopped waiting for capacity on the agent; NULL if it did not wait
  images TEXT, -- JSON: image name -> [digest, whether the jobs of its matrix share it]
  phases TEXT -- the items of a JSON list, without its brackets: all `ReportedPhases` of the attempt
) WITHOUT ROWID;
CREATE INDEX attempt_by_run ON attempt (run_id, position, number);
CREATE INDEX attempt_by_agent ON attempt (agent_id, state);

CREATE TABLE step (
  attempt_id TEXT NOT NULL,
  id TEXT NOT NULL,
  state TEXT NOT NULL,
  failure TEXT,
  exit_code INTEGER,
  reason TEXT NOT NULL,
  container TEXT NOT NULL,
  note TEXT, -- describes the result of the step's cache lookup
  started_at INTEGER,
  finished_at INTEGER,
  stdout_bytes INTEGER,
  stdout_sha256 TEXT,
  stdout_missing INTEGER, -- how many of those bytes were not stored
  stderr_bytes INTEGER,
  stderr_sha256 TEXT,
  stderr_missing INTEGER,
  cpu_ms INTEGER, -- this and the peak memory are NULL unless they were measured
  memory_bytes INTEGER,
  PRIMARY KEY (attempt_id, id)
) WITHOUT ROWID;

-- Failed steps that were paused in their containers for debugging.
CREATE TABLE hold (
  run_id TEXT NOT NULL,
  attempt_id TEXT NOT NULL,
  number INTEGER NOT NULL, -- sequence number within the attempt
  task TEXT NOT NULL,
  step TEXT NOT NULL,
  held_at INTEGER NOT NULL,
  until INTEGER NOT NULL,
  failure TEXT,
  exit_code INTEGER,
  outcome TEXT, -- NULL while the step is paused
  decided_by TEXT,
  request_key TEXT, -- digest of the request that decided the outcome
  ended_at INTEGER, -- when the agent continued
  step_name TEXT NOT NULL,
  reason TEXT NOT NULL,
  PRIMARY KEY (run_id, attempt_id, number)
);
CREATE INDEX hold_open ON hold (run_id) WHERE outcome IS NULL;

-- Named artifacts of tasks. Their contents are stored as blocks on the masters' disks.
CREATE TABLE artifact (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL, -- position of its task
  name TEXT NOT NULL,
  attempt_id TEXT NOT NULL,
  bundle TEXT NOT NULL, -- SHA-256 of the bundle's index
  files INTEGER NOT NULL,
  size INTEGER NOT NULL, -- bytes
  at INTEGER NOT NULL,
  kept_until INTEGER, -- expiry time, independent of the run's logs; NULL: deleted with the logs
  keep_ms INTEGER, -- its `keep` period, if a task with `reuse` stored it
  task_name TEXT, -- set when the run is compacted
  PRIMARY KEY (run_id, position, name)
) WITHOUT ROWID;
CREATE INDEX artifact_by_bundle ON artifact (bundle);
CREATE INDEX artifact_by_image ON artifact (name) WHERE name GLOB '.image-*';
CREATE INDEX artifact_by_end ON artifact (kept_until) WHERE kept_until IS NOT NULL;

-- Caches, which later runs of a pipeline restore.
CREATE TABLE cache (
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  is_untrusted INTEGER NOT NULL, -- 1: written by untrusted runs
  stranger TEXT NOT NULL, -- the external contributor behind those runs; '' for trusted runs
  action TEXT NOT NULL, -- SHA-256 of the registered action that the cache is private to; '' for the pipeline's own
  repository_id TEXT NOT NULL, -- this and the next column come from the storing run; '' without a repository
  git_ref TEXT NOT NULL,
  key TEXT NOT NULL,
  files_hash TEXT NOT NULL, -- a digest of the cache's paths, a colon, and the hash of the files that it depends on
  run_id TEXT NOT NULL, -- the run that stored it
  bundle TEXT NOT NULL,
  files INTEGER NOT NULL,
  size INTEGER NOT NULL,
  at INTEGER NOT NULL,
  used_at INTEGER NOT NULL, -- may lag by some hours
  PRIMARY KEY (project, pipeline, is_untrusted, stranger, action, repository_id, git_ref, key, files_hash)
) WITHOUT ROWID;
CREATE INDEX cache_by_bundle ON cache (bundle);
CREATE INDEX cache_by_use ON cache (used_at);
CREATE INDEX cache_by_ref ON cache (repository_id, git_ref);

-- The summary of each attempt's test reports.
CREATE TABLE test_report (
  attempt_id TEXT PRIMARY KEY,
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  summary TEXT NOT NULL -- JSON
);
CREATE INDEX test_report_by_run ON test_report (run_id, position);

-- The Markdown that each task last wrote to $PISTAGE_SUMMARY. `size` is in bytes.
CREATE TABLE task_summary (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  attempt_id TEXT NOT NULL,
  size INTEGER NOT NULL,
  is_truncated INTEGER NOT NULL,
  markdown TEXT NOT NULL,
  PRIMARY KEY (run_id, position)
);
CREATE INDEX task_summary_sizes ON task_summary (run_id, size, position);

CREATE TABLE agent (
  id TEXT PRIMARY KEY,
  name TEXT NOT NULL,
  incarnation TEXT NOT NULL,
  epoch INTEGER NOT NULL,
  state TEXT NOT NULL, -- up or lost
  reason TEXT NOT NULL,
  is_draining INTEGER NOT NULL,
  drain_phase TEXT, -- a DrainPhase
  drain_until INTEGER, -- when the agent's running tasks are to be stopped
  info TEXT NOT NULL, -- JSON of its AgentInfo
  cpus_milli INTEGER NOT NULL,
  memory_bytes INTEGER NOT NULL,
  gpus INTEGER NOT NULL,
  slots INTEGER NOT NULL,
  at INTEGER NOT NULL -- time of the last change
) WITHOUT ROWID;

-- Agents that are restricted to certain projects. A row outlives its agent, which may register again.
CREATE TABLE agent_projects (
  agent_id TEXT PRIMARY KEY,
  projects TEXT NOT NULL -- JSON list; if it is empty, the agent takes no work
) WITHOUT ROWID;

-- The total size of each project's logs, artifacts and caches. There is no row for a total of 0.
CREATE TABLE project_stored (
  project TEXT PRIMARY KEY,
  stored_bytes INTEGER NOT NULL
) WITHOUT ROWID;

-- The part of project_stored that comes from untrusted runs. There is no row for a total of 0.
CREATE TABLE untrusted_stored (
  project TEXT PRIMARY KEY,
  stored_bytes INTEGER NOT NULL
) WITHOUT ROWID;

-- Recently removed projects, so that commands that were still in flight can be rejected.
CREATE TABLE removed_project (
  name TEXT PRIMARY KEY,
  at INTEGER NOT NULL
) WITHOUT ROWID;

-- Queues with explicit settings. Other queues use the defaults.
CREATE TABLE queue (
  name TEXT PRIMARY KEY,
  priority INTEGER NOT NULL,
  run_limit INTEGER, -- how many of its runs may run at once, per project
  placing TEXT NOT NULL, -- spread or pack
  allows_untrusted INTEGER NOT NULL DEFAULT 1 -- 1 for queues from before command version 5
) WITHOUT ROWID;

-- Cron schedules.
CREATE TABLE schedule (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  definition TEXT NOT NULL, -- name of the pipeline that it belongs to
  owner TEXT NOT NULL,
  known_by TEXT, -- JSON list of the other users who created the API token that `owner` used
  fence INTEGER NOT NULL, -- log index of the last change; commands with an older fence are rejected
  is_enabled INTEGER NOT NULL,
  paused_reason TEXT NOT NULL,
  decided_until INTEGER NOT NULL, -- all occurrences up to this time have been processed
  created_at INTEGER NOT NULL,
  at INTEGER NOT NULL, -- time of the last change
  spec TEXT NOT NULL, -- JSON of the Schedule
  action TEXT, -- the registered action to run instead of `source`
  start_node TEXT,
  repository_id TEXT, -- the repository whose `file` declares it; NULL if a user created it directly
  file TEXT,
  causes TEXT, -- JSON of the Causes of the commit in which that file last changed it
  results INTEGER NOT NULL DEFAULT 0, -- number of its rows in time_result
  forgotten_until INTEGER NOT NULL DEFAULT 0, -- results of occurrences up to this time may have been deleted
  retimed_at INTEGER NOT NULL DEFAULT 0, -- when its cron expression or time zone last changed
  sha256 TEXT NOT NULL, -- hash of `source`, unless that comes from a `file`
  source TEXT NOT NULL
);
CREATE UNIQUE INDEX schedule_by_name ON schedule (project, name);
CREATE INDEX schedule_by_definition ON schedule (project, definition);
CREATE INDEX schedule_by_repository ON schedule (repository_id) WHERE repository_id IS NOT NULL;

-- The newest commit on the default branch of each repository that has schedules.
CREATE TABLE scheduled_commit (
  repository_id TEXT PRIMARY KEY,
  spec TEXT NOT NULL -- JSON of the StoredCommit
);

-- The outcomes of recent schedule occurrences. Consecutive missed occurrences share one row.
CREATE TABLE fire (
  schedule_id TEXT NOT NULL,
  nominal INTEGER NOT NULL,
  until INTEGER NOT NULL, -- the last occurrence that this row covers
  count INTEGER, -- number of occurrences; NULL if there were too many to count
  outcome TEXT NOT NULL, -- ran, skipped, missed or failed
  run_id TEXT,
  at INTEGER NOT NULL,
  reason TEXT NOT NULL,
  PRIMARY KEY (schedule_id, nominal)
) WITHOUT ROWID;

-- The latest run and the TimeState of each recent schedule occurrence. A row outlives its run.
CREATE TABLE time_result (
  schedule_id TEXT NOT NULL,
  nominal INTEGER NOT NULL,
  run_id TEXT NOT NULL,
  state TEXT NOT NULL,
  since INTEGER, -- the run covers (since, nominal]; this and `day` are NULL if its plan was gone at the upgrade
  day TEXT,
  cron TEXT, -- this and `timezone` are the schedule's settings at the time; NULL before command version 6
  timezone TEXT,
  PRIMARY KEY (schedule_id, nominal)
) WITHOUT ROWID;
CREATE INDEX time_result_by_run ON time_result (run_id);

-- The downstream runs of a time_result's run, with their TimeState: see schedule_history/schedule_followers.py.
CREATE TABLE time_follower (
  schedule_id TEXT NOT NULL,
  nominal INTEGER NOT NULL,
  path TEXT NOT NULL,
  run_id TEXT NOT NULL,
  first_run_id TEXT NOT NULL,
  state TEXT NOT NULL,
  PRIMARY KEY (schedule_id, nominal, path)
) WITHOUT ROWID;
CREATE INDEX time_follower_by_run ON time_follower (run_id);
CREATE INDEX time_follower_by_first_run ON time_follower (first_run_id);

-- Removed schedules whose history is retained. `at` is the removal time, `identity` the JSON of a ScheduleIdentity.
CREATE TABLE former_schedule (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  at INTEGER NOT NULL,
  identity TEXT NOT NULL,
  created_at INTEGER NOT NULL,
  decided_until INTEGER NOT NULL,
  retimed_at INTEGER NOT NULL,
  results INTEGER NOT NULL,
  forgotten_until INTEGER NOT NULL,
  paused_reason TEXT NOT NULL
) WITHOUT ROWID;
CREATE INDEX former_schedule_by_project ON former_schedule (project, at, id);

-- The latest backfill of each schedule, as JSON. `has_room` is 1 while the leader should start another run for it.
CREATE TABLE backfill (
  schedule_id TEXT PRIMARY KEY,
  owner TEXT NOT NULL,
  has_room INTEGER NOT NULL,
  spec TEXT NOT NULL
) WITHOUT ROWID;
CREATE INDEX backfill_with_room ON backfill (schedule_id) WHERE has_room = 1;

-- Webhooks, which start a run for each request that is signed with their secret.
CREATE TABLE webhook (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  owner TEXT NOT NULL,
  fence INTEGER NOT NULL, -- the log index of its last change
  created_at INTEGER NOT NULL,
  at INTEGER NOT NULL, -- time of the last change
  known_by TEXT, -- JSON list of users other than the owner who have seen the secret
  spec TEXT NOT NULL, -- JSON of the Webhook
  action TEXT, -- the registered action to run instead of `source`
  secret TEXT NOT NULL, -- not hashed, because checking a signature needs the secret; '' if it is in the `secret` table
  source TEXT NOT NULL
);
CREATE UNIQUE INDEX webhook_by_name ON webhook (project, name);

-- Webhook deliveries that created a run, with one row for each key that detects a repeated delivery.
CREATE TABLE webhook_delivery (
  webhook_id TEXT NOT NULL,
  key TEXT NOT NULL,
  at INTEGER NOT NULL,
  until INTEGER NOT NULL, -- when the row may be deleted
  run_id TEXT NOT NULL,
  number INTEGER NOT NULL,
  PRIMARY KEY (webhook_id, key)
) WITHOUT ROWID;
CREATE INDEX webhook_delivery_by_age ON webhook_delivery (until);

-- Git providers. Their credentials are stored as secrets.
CREATE TABLE forge (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL, -- time of the last change
  spec TEXT NOT NULL, -- JSON of the Forge
  PRIMARY KEY (project, name)
);

-- Git repositories whose events start runs.
CREATE TABLE repository (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  forge TEXT NOT NULL, -- name of its Git provider; '' if it has none
  owner TEXT NOT NULL,
  known_by TEXT, -- JSON list of the other users who created the API token that `owner` used
  fence INTEGER NOT NULL, -- the log index of its last change
  created_at INTEGER NOT NULL,
  at INTEGER NOT NULL, -- time of the last change
  default_branch TEXT NOT NULL,
  has_heads INTEGER NOT NULL, -- 0 until its initial refs are recorded, which creates no runs
  problem TEXT NOT NULL, -- why the last attempt to read it failed
  is_lost INTEGER NOT NULL DEFAULT 0, -- 1: its server reports it as moved or unknown, or denies access
  is_restored INTEGER NOT NULL DEFAULT 0, -- 1: its refs come from a backup, so newer commits may have run already
  status_scope TEXT NOT NULL DEFAULT '', -- added to its status names if another repository had the URL first
  forge_id TEXT NOT NULL DEFAULT '', -- its id at the Git provider; '' until the provider reports it
  standing TEXT NOT NULL DEFAULT 'same', -- whether the URL still has that id: same, unconfirmed or replaced
  pipelines TEXT, -- JSON list of the names of the pipelines on its default branch; NULL if they were not read
  organization_id TEXT NOT NULL DEFAULT '', -- the provider's id of its organization; '' for a mirror, or if unknown
  spec TEXT NOT NULL -- JSON of the Repository
);
CREATE UNIQUE INDEX repository_by_name ON repository (project, name);

-- The branches, tags and open pull requests of repositories, each at the latest commit that runs were created for.
CREATE TABLE head (
  repository_id TEXT NOT NULL,
  ref TEXT NOT NULL, -- refs/heads/NAME, refs/tags/NAME or refs/pull/NUMBER
  commit_id TEXT NOT NULL,
  at INTEGER NOT NULL,
  pull_request TEXT, -- JSON of the PullRequest
  files TEXT, -- JSON list of the commit's pipeline files that events can trigger; NULL if they were not read
  skips TEXT, -- JSON: the files that need no run, each with the run that it relies on or ''; NULL if unknown
  causes TEXT, -- JSON of the Causes of its commit; NULL if the commit did not arrive through a ref update
  created_at INTEGER, -- tells the ref from earlier ones with its name; NULL if it has not moved since version 6
  may_have_caches INTEGER NOT NULL DEFAULT 1, -- 0 if no run has stored a cache on the ref since it was created
  layers_removed_at INTEGER, -- when layers of its builds were last removed; agents then discard theirs
  PRIMARY KEY (repository_id, ref)
) WITHOUT ROWID;

-- Recent pushes as reported by Git providers. The table `suspension` below holds suspended secret bindings.
CREATE TABLE push (
  repository_id TEXT NOT NULL,
  ref TEXT NOT NULL,
  commit_id TEXT NOT NULL, -- '' for the last deletion of the ref
  former_id TEXT NOT NULL, -- '' if the ref was new, '?' if the provider did not report it
  account TEXT NOT NULL, -- JSON of the ForgeAccount
  is_author INTEGER NOT NULL,
  at INTEGER NOT NULL,
  PRIMARY KEY (repository_id, ref, commit_id, former_id, account, is_author)
) WITHOUT ROWID;
CREATE INDEX push_by_time ON push (repository_id, at);
CREATE INDEX push_by_account ON push (repository_id, json_extract(account, '$.id')) WHERE json_valid(account);
CREATE TABLE suspension (
  project TEXT NOT NULL,
  secret TEXT NOT NULL,
  repository_id TEXT NOT NULL,
  branch TEXT NOT NULL, -- '' for the whole repository
  reason TEXT NOT NULL,
  renewed_at INTEGER,
  PRIMARY KEY (project, secret, repository_id, branch)
) WITHOUT ROWID;

-- Branches whose names may have been reused. A row remains after its renewal.
CREATE TABLE branch_suspension (
  repository_id TEXT NOT NULL,
  branch TEXT NOT NULL, -- '' for the whole repository
  former_id TEXT NOT NULL, -- the commit before an unconfirmed move; '' for a deletion; 'unprotected' or 'unanswered'
  commit_id TEXT NOT NULL, -- the commit after that move
  reason TEXT NOT NULL,
  trusted_until INTEGER NOT NULL, -- commits that arrived up to this time belong to the original branch
  is_named INTEGER NOT NULL, -- it was the default branch, or a rule named it exactly; 1 for the whole repository
  at INTEGER NOT NULL,
  renewed_at INTEGER,
  PRIMARY KEY (repository_id, branch, former_id)
) WITHOUT ROWID;
CREATE INDEX unconfirmed_move ON branch_suspension (repository_id, branch, at)
WHERE former_id != '' AND renewed_at IS NULL;

-- Branches that their Git provider has reported as protected. A row outlives the protection and the branch.
CREATE TABLE protected_branch (
  repository_id TEXT NOT NULL,
  branch TEXT NOT NULL,
  PRIMARY KEY (repository_id, branch)
) WITHOUT ROWID;

-- The latest ref updates of each repository, and webhook deliveries that updated no ref.
CREATE TABLE repository_event (
  repository_id TEXT NOT NULL,
  number INTEGER NOT NULL,
  at INTEGER NOT NULL,
  cause TEXT NOT NULL, -- what prompted the masters to check the repository
  ref TEXT NOT NULL, -- '' if no ref was updated
  commit_id TEXT NOT NULL, -- '' if the ref was deleted
  runs TEXT NOT NULL, -- JSON list of ids
  reason TEXT NOT NULL, -- why pipeline files created no run
  PRIMARY KEY (repository_id, number)
) WITHOUT ROWID;

-- The run that determines each ref's contribution to a commit status, and what was posted to the Git provider.
CREATE TABLE commit_status (
  repository_id TEXT NOT NULL,
  commit_id TEXT NOT NULL,
  context TEXT NOT NULL,
  ref TEXT NOT NULL, -- this and the next column come from the run
  event TEXT NOT NULL,
  base TEXT NOT NULL, -- base branch of the run's pull request; '' if it has none
  source_ref TEXT NOT NULL, -- a pull request's branch, unless that is in a fork; otherwise the ref
  run_id TEXT NOT NULL, -- if the run did not pass, the row outlives it while the ref is at this commit
  rank INTEGER NOT NULL, -- 0: from a fork, 2: from the default branch, otherwise 1
  is_final INTEGER NOT NULL, -- 1: the run's final result was posted, or posting was abandoned
  posted TEXT NOT NULL, -- state and description of the posted status that this row contributes to
  problem TEXT NOT NULL, -- error of the last attempt to post it
  PRIMARY KEY (repository_id, commit_id, context, ref, event)
) WITHOUT ROWID;
CREATE INDEX commit_status_by_run ON commit_status (run_id);
CREATE INDEX commit_status_failing ON commit_status (repository_id, run_id) WHERE problem != '';
CREATE INDEX commit_status_open ON commit_status (repository_id, run_id) WHERE is_final = 0;

-- The comments on pull requests. The row of a closed pull request remains until its comment is final.
CREATE TABLE pull_comment (
  repository_id TEXT NOT NULL,
  ref TEXT NOT NULL, -- this and the next four columns are copied from `head`, whose row is deleted on closing
  commit_id TEXT NOT NULL,
  pull_request TEXT NOT NULL,
  files TEXT,
  skips TEXT,
  fence INTEGER NOT NULL, -- the log index of its last new commit or run
  at INTEGER NOT NULL, -- the time of that change
  is_final INTEGER NOT NULL, -- 1: the results of all runs were posted, or posting was abandoned
  problem TEXT NOT NULL, -- error of the last attempt to post it
  PRIMARY KEY (repository_id, ref)
) WITHOUT ROWID;
CREATE INDEX pull_comment_open ON pull_comment (repository_id, fence) WHERE is_final = 0;

-- Task results that later runs can rely on, by ref. Their states are in `task` and `run`.
-- For `paths`: the last run of each task with a fingerprint. For `reuse`: the last success with each key.
CREATE TABLE task_result (
  key TEXT NOT NULL DEFAULT '', -- '' for `paths`
  repository_id TEXT NOT NULL, -- this and the next column are '' without a repository
  ref TEXT NOT NULL,
  file TEXT NOT NULL, -- for `reuse`, the name of the pipeline
  task TEXT NOT NULL, -- '' for the whole file
  until INTEGER, -- when a result with a key expires
  run_id TEXT NOT NULL, -- may be a run of the default branch, if the task has not run on this ref
  position INTEGER, -- position of the task in that run; NULL for the whole file
  commit_id TEXT NOT NULL, -- the newest commit known to have the same files for this task as that run
  files_key TEXT NOT NULL DEFAULT '', -- copied from task_key
  agent_id TEXT, -- for `reuse`, this and the next column describe the task's last attempt
  finished_at INTEGER,
  definitions TEXT NOT NULL, -- JSON list, from the task's Fingerprint
  PRIMARY KEY (repository_id, ref, file, task, key)
);
CREATE INDEX task_result_by_run ON task_result (run_id, task);
CREATE INDEX task_result_by_key ON task_result (key) WHERE key != '';
CREATE INDEX task_result_by_name ON task_result (file, repository_id, ref, task, key) WHERE key != '';
CREATE INDEX task_result_by_age ON task_result (repository_id, ref, file, task, until) WHERE key != '';
CREATE INDEX task_result_by_files ON task_result (files_key) WHERE files_key != '';

-- Where each task with `paths` or `reuse` last passed, by ref. A row outlives its run.
CREATE TABLE last_pass (
  repository_id TEXT NOT NULL, -- this and the next column are '' for a working tree
  ref TEXT NOT NULL, -- '*' for the latest pass on any ref
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL, -- the pipeline's file; for a working tree, its name
  task TEXT NOT NULL, -- '' for `paths` in `on`
  key TEXT NOT NULL, -- paths or reuse.paths
  run_id TEXT NOT NULL, -- orders the records
  commit_id TEXT NOT NULL,
  patterns TEXT NOT NULL, -- JSON list of the patterns that are known to have matched files
  PRIMARY KEY (repository_id, ref, project, pipeline, task, key)
);

-- The latest durations of the files of tasks with `split`, from trusted runs of the default branch.
CREATE TABLE split_timing (
  repository_id TEXT NOT NULL, -- '' for a working tree
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL, -- the pipeline's file; for a working tree, its name
  title TEXT NOT NULL, -- the task's name, with the values of a surrounding matrix
  times_ms TEXT NOT NULL, -- JSON: milliseconds by `timing_key`, oldest first
  at INTEGER NOT NULL,
  PRIMARY KEY (repository_id, project, pipeline, title)
);
CREATE INDEX split_timing_by_age ON split_timing (at);

-- How trusted runs have divided the files of tasks with `split` and `reuse`.
CREATE TABLE split_partition (
  key TEXT PRIMARY KEY, -- digest of the task, its checkout and the number of jobs
  numbers TEXT NOT NULL, -- JSON list: the job of each file
  at INTEGER NOT NULL
);
CREATE INDEX split_partition_by_age ON split_partition (at);

-- `after` triggers, which run a pipeline when runs of other pipelines finish.
CREATE TABLE after_rule (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  definition TEXT NOT NULL,
  owner TEXT NOT NULL,
  known_by TEXT, -- JSON list of the other users who created the API token that `owner` used
  fence INTEGER NOT NULL, -- the log index of its last change
  created_at INTEGER NOT NULL,
  at INTEGER NOT NULL, -- time of the last change
  spec TEXT NOT NULL, -- JSON of the AfterRule
  source TEXT NOT NULL
);
CREATE UNIQUE INDEX after_rule_by_definition ON after_rule (project, definition);

-- The upstream pipelines of each `after` trigger.
CREATE TABLE after_pipeline (
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  after_id TEXT NOT NULL,
  PRIMARY KEY (project, pipeline, after_id)
) WITHOUT ROWID;
CREATE INDEX after_pipeline_of ON after_pipeline (after_id);

-- The downstream runs that are due after a finished run, and the outcomes of the latest ones.
CREATE TABLE after_due (
  after_id TEXT NOT NULL,
  run_id TEXT NOT NULL, -- the finished upstream run
  at INTEGER NOT NULL, -- when that run finished; later, when the row was processed
  depth INTEGER NOT NULL, -- length of the chain of runs, including the one that is due
  outcome TEXT NOT NULL, -- '' while it is due; then ran, skipped or failed
  made_run_id TEXT,
  reason TEXT NOT NULL,
  PRIMARY KEY (after_id, run_id)
) WITHOUT ROWID;
CREATE INDEX after_due_now ON after_due (at, run_id, after_id) WHERE outcome = '';
CREATE INDEX after_due_by_age ON after_due (after_id, at, run_id);

-- Notification channels. `spec` may contain credentials, and must not be shown.
CREATE TABLE receiver (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  owner TEXT NOT NULL,
  known_by TEXT, -- JSON list of the other users who created the API token that `owner` used
  at INTEGER NOT NULL, -- time of the last change
  spec TEXT NOT NULL, -- JSON of the Receiver
  PRIMARY KEY (project, name)
);

-- Notifications about finished runs, approval requests and missed schedules, with one row per destination.
CREATE TABLE delivery (
  run_id TEXT NOT NULL, -- for `missed` occurrences, the id of the schedule instead
  position INTEGER NOT NULL, -- position among the run's notifications, from 1
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  receiver TEXT, -- the notification channel; NULL if the plan has the URL
  notify INTEGER, -- index into the plan's `notify` list, if the plan requested the notification
  approval INTEGER, -- position of the task that waits for approval; NULL for a finished run
  state TEXT NOT NULL, -- waiting, delivered or given_up
  tries INTEGER NOT NULL,
  due_at INTEGER, -- time of the next attempt, while the notification is pending
  created_at INTEGER NOT NULL,
  ended_at INTEGER,
  status INTEGER, -- HTTP status of the last response, if there was one
  reason TEXT NOT NULL,
  is_fixed INTEGER, -- 1: the run fixed a failing pipeline
  missed TEXT, -- JSON of the MissedTimes
  pause TEXT, -- for a deployment that a pause holds back: the stored reason
  PRIMARY KEY (run_id, position)
) WITHOUT ROWID;
CREATE INDEX delivery_waiting ON delivery (created_at, run_id, position) WHERE state = 'waiting';

-- The destinations whose latest notification was not delivered.
CREATE TABLE failing_notice (
  project TEXT NOT NULL,
  receiver TEXT NOT NULL, -- the notification channel; '' if a plan has the URL
  pipeline TEXT NOT NULL, -- this and the next column identify such a URL; '' and 0 for a channel
  notify INTEGER NOT NULL,
  reason TEXT NOT NULL,
  at INTEGER NOT NULL,
  PRIMARY KEY (project, receiver, pipeline, notify)
) WITHOUT ROWID;

-- The newest run that passed or failed, per pipeline and trigger. The row is deleted with the run.
CREATE TABLE last_result (
  lane TEXT PRIMARY KEY, -- JSON list: project, pipeline, repository, event and ref
  run_id TEXT NOT NULL,
  first_number INTEGER NOT NULL, -- number of the original run if this is a retry, otherwise its own number
  is_failure INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX last_result_by_run ON last_result (run_id);

-- Configured retention policies. The name '*' applies to all other pipelines of the project.
CREATE TABLE retention (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  age_ms INTEGER, -- NULL: no limit
  bytes_max INTEGER,
  runs_max INTEGER,
  history_age_ms INTEGER, -- this and the next column limit the runs themselves, not only their logs
  history_runs_max INTEGER,
  PRIMARY KEY (project, name)
) WITHOUT ROWID;

-- The totals of each pipeline's finished, unpinned runs, which retention compares with its limits.
CREATE TABLE retained_total (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  is_untrusted INTEGER NOT NULL,
  runs INTEGER NOT NULL,
  runs_with_logs INTEGER NOT NULL,
  output_bytes INTEGER NOT NULL,
  PRIMARY KEY (project, name, is_untrusted)
) WITHOUT ROWID;
CREATE TRIGGER retained_added AFTER INSERT ON run BEGIN
  INSERT INTO retained_total (project, name, is_untrusted, runs, runs_with_logs, output_bytes)
  SELECT new.project, new.name, new.is_untrusted IS NOT NULL, 1, new.output_dropped_at IS NULL,
    (new.output_dropped_at IS NULL) * COALESCE(new.output_bytes, 0)
  WHERE new.finished_at IS NOT NULL AND new.is_pinned = 0
  ON CONFLICT (project, name, is_untrusted) DO UPDATE SET runs = runs + 1,
    runs_with_logs = runs_with_logs + excluded.runs_with_logs, output_bytes = output_bytes + excluded.output_bytes;
END;
CREATE TRIGGER retained_moved
AFTER UPDATE OF project, name, is_untrusted, finished_at, is_pinned, output_bytes, output_dropped_at ON run BEGIN
  INSERT INTO retained_total (project, name, is_untrusted, runs, runs_with_logs, output_bytes)
  SELECT new.project, new.name, new.is_untrusted IS NOT NULL, 1, new.output_dropped_at IS NULL,
    (new.output_dropped_at IS NULL) * COALESCE(new.output_bytes, 0)
  WHERE new.finished_at IS NOT NULL AND new.is_pinned = 0
  ON CONFLICT (project, name, is_untrusted) DO UPDATE SET runs = runs + 1,
    runs_with_logs = runs_with_logs + excluded.runs_with_logs, output_bytes = output_bytes + excluded.output_bytes;
  UPDATE retained_total SET runs = runs - 1, runs_with_logs = runs_with_logs - (old.output_dropped_at IS NULL),
    output_bytes = output_bytes - (old.output_dropped_at IS NULL) * COALESCE(old.output_bytes, 0)
  WHERE project = old.project AND name = old.name AND is_untrusted = (old.is_untrusted IS NOT NULL)
    AND old.finished_at IS NOT NULL AND old.is_pinned = 0;
END;
CREATE TRIGGER retained_removed AFTER DELETE ON run BEGIN
  UPDATE retained_total SET runs = runs - 1, runs_with_logs = runs_with_logs - (old.output_dropped_at IS NULL),
    output_bytes = output_bytes - (old.output_dropped_at IS NULL) * COALESCE(old.output_bytes, 0)
  WHERE project = old.project AND name = old.name AND is_untrusted = (old.is_untrusted IS NOT NULL)
    AND old.finished_at IS NOT NULL AND old.is_pinned = 0;
END;
CREATE TRIGGER retained_emptied AFTER UPDATE ON retained_total WHEN new.runs = 0 BEGIN
  DELETE FROM retained_total WHERE project = new.project AND name = new.name AND is_untrusted = new.is_untrusted;
END;

-- Recently deleted runs, so that a master that was offline also deletes its files for them.
CREATE TABLE removed_run (
  id TEXT PRIMARY KEY,
  at INTEGER NOT NULL,
  reason TEXT NOT NULL
) WITHOUT ROWID;
CREATE INDEX removed_run_by_age ON removed_run (at);

-- The audit log. `id` combines the Raft log index and a counter, so it is the same on every master.
CREATE TABLE audit (
  id INTEGER PRIMARY KEY,
  at INTEGER NOT NULL,
  first_at INTEGER, -- time of the event, if the entry was buffered before it was written
  count INTEGER NOT NULL,
  outcome TEXT NOT NULL,
  user TEXT NOT NULL,
  project TEXT NOT NULL,
  action TEXT NOT NULL,
  credential TEXT NOT NULL,
  address TEXT NOT NULL,
  target TEXT NOT NULL,
  details TEXT NOT NULL -- JSON
);
CREATE INDEX audit_by_time ON audit (at);
CREATE INDEX audit_by_user ON audit (user, at);
CREATE INDEX audit_by_project ON audit (project, at);
CREATE INDEX audit_by_action ON audit (action, at);
CREATE INDEX audit_by_outcome ON audit (outcome, at) WHERE outcome != 'done';

-- Runs whose logs are archived. If a run's logs were deleted since, the archived copy is due for deletion.
CREATE TABLE archived (
  run_id TEXT PRIMARY KEY,
  url TEXT NOT NULL,
  place TEXT NOT NULL, -- location in the run's archive directory, unique to the leader and upload attempt
  at INTEGER NOT NULL
) WITHOUT ROWID;

-- The event history of runs. `id` combines the Raft log index and a counter, so it is the same on every master.
CREATE TABLE event (
  id INTEGER PRIMARY KEY,
  run_id TEXT NOT NULL,
  at INTEGER NOT NULL,
  kind TEXT NOT NULL,
  fields TEXT NOT NULL -- JSON
);
CREATE INDEX event_by_run ON event (run_id, id);
