-- The replicated tables. Written only by pistage.core.machine; no default, no clock, no chance in them.
-- Long texts stand last in their rows: SQLite reads a row from its front, and walks all of a text to pass it;
-- and where texts can be long, rows have a rowid, or each comparison of keys would read the whole row.

CREATE TABLE meta (
  key TEXT PRIMARY KEY,
  value TEXT NOT NULL
) WITHOUT ROWID;

-- Where the masters are reached; who of them is a voter stands in meta, as consensus wrote it.
CREATE TABLE master (
  id TEXT PRIMARY KEY,
  url TEXT NOT NULL,
  version TEXT NOT NULL,
  command_version INTEGER NOT NULL,
  at INTEGER NOT NULL
) WITHOUT ROWID;

-- People and service accounts.
CREATE TABLE user (
  name TEXT PRIMARY KEY,
  kind TEXT NOT NULL, -- local, sso or service
  is_operator INTEGER NOT NULL,
  is_operator_by_group INTEGER NOT NULL, -- at the last login by single sign-on
  subject TEXT, -- by which the provider of single sign-on knows the user, with its issuer
  password TEXT, -- its Argon2id hash
  request_key TEXT, -- of the request that added the user
  owner TEXT NOT NULL, -- who added the user
  at INTEGER NOT NULL,
  groups TEXT NOT NULL, -- JSON list, of the last login by single sign-on
  groups_at INTEGER -- of that login; NULL if it was before version 5 of commands
);
CREATE UNIQUE INDEX user_by_subject ON user (subject) WHERE subject IS NOT NULL;

-- Names that users had. Triggers and secrets may still name them, so single sign-on gives them to nobody.
CREATE TABLE former_user (
  name TEXT PRIMARY KEY,
  user TEXT -- who was renamed from it, and still answers to it; '' once they are removed; NULL without a rename
) WITHOUT ROWID;
CREATE INDEX former_user_of ON former_user (user) WHERE user IS NOT NULL;

-- Accounts of users elsewhere, a row for each login that one has had. They give no right: `user.subject` logs in.
CREATE TABLE linked_account (
  user TEXT NOT NULL,
  provider TEXT NOT NULL, -- the URL of a forge or an issuer
  account_id TEXT NOT NULL, -- '' if only the login is known
  login TEXT NOT NULL, -- in lower case; '' if only the id is known
  at INTEGER NOT NULL,
  PRIMARY KEY (user, provider, account_id, login)
) WITHOUT ROWID;

-- Roles in projects. Of one that was given by hand and one by a group, the higher holds.
CREATE TABLE member (
  user TEXT NOT NULL,
  project TEXT NOT NULL,
  is_by_group INTEGER NOT NULL,
  role TEXT NOT NULL,
  owner TEXT NOT NULL, -- who gave it
  at INTEGER NOT NULL,
  PRIMARY KEY (user, project, is_by_group)
) WITHOUT ROWID;
CREATE INDEX member_by_project ON member (project, user);

-- Tokens of users. They are nowhere but with their holders.
CREATE TABLE token (
  digest TEXT PRIMARY KEY,
  id TEXT NOT NULL,
  user TEXT NOT NULL,
  project TEXT, -- NULL: all of the user's
  role TEXT, -- the highest that it gives; NULL: the user's
  owner TEXT NOT NULL, -- who made it
  made_at INTEGER NOT NULL,
  ends_at INTEGER NOT NULL,
  used_at INTEGER, -- or some minutes earlier; NULL before its first use
  known_by TEXT, -- JSON list: who else has seen it, or a token by which it was made
  name TEXT NOT NULL -- what it is for
) WITHOUT ROWID;
CREATE UNIQUE INDEX token_by_id ON token (id);
CREATE INDEX token_by_user ON token (user, id);

-- Projects that were added or changed by a command; those of the masters' configuration exist without a row.
CREATE TABLE project (
  name TEXT PRIMARY KEY,
  is_public INTEGER NOT NULL,
  uses_shared_agents INTEGER NOT NULL, -- those that are given to no project
  runs INTEGER, -- this and the next four are its quota; NULL is no limit
  cpus_milli INTEGER,
  memory_bytes INTEGER,
  gpus INTEGER,
  stored_bytes INTEGER,
  owner TEXT NOT NULL, -- who added it
  at INTEGER NOT NULL,
  is_strict INTEGER NOT NULL DEFAULT 0
) WITHOUT ROWID;

-- Browsers that are logged in. Their secrets, and those of links, are nowhere but in the browsers.
CREATE TABLE login (
  digest TEXT PRIMARY KEY, -- of the secret in its cookie
  owner TEXT NOT NULL,
  made_at INTEGER NOT NULL,
  used_at INTEGER NOT NULL, -- or some minutes earlier
  ends_at INTEGER NOT NULL, -- unless it is used before
  is_invited INTEGER NOT NULL DEFAULT 0 -- it began with a user's invitation, and has set no password yet
) WITHOUT ROWID;
CREATE INDEX login_by_use ON login (used_at, digest);

-- Links that log in a browser once; used ones are removed.
CREATE TABLE login_link (
  digest TEXT PRIMARY KEY, -- of its code
  owner TEXT NOT NULL,
  ends_at INTEGER NOT NULL,
  inviter TEXT -- who made it, if it is the invitation of a user
) WITHOUT ROWID;

-- Values that nobody may read here: sealed with a data key, which the cluster key opens.
CREATE TABLE secret (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  version INTEGER NOT NULL,
  data_key TEXT NOT NULL,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL, -- of its last change
  value_index INTEGER NOT NULL DEFAULT 0, -- the log index at which its value was set; 0 if older masters did that
  rule TEXT NOT NULL, -- JSON of the SecretRule
  sealed TEXT NOT NULL,
  PRIMARY KEY (project, name)
);
CREATE INDEX secret_by_key ON secret (data_key);

-- Each is there for as long as it seals a secret.
CREATE TABLE data_key (
  id TEXT PRIMARY KEY,
  wrapped_by TEXT NOT NULL, -- the fingerprint of the cluster key that opens it
  at INTEGER NOT NULL,
  wrapped TEXT NOT NULL
) WITHOUT ROWID;

-- What new agents show to be let in, and those that were. Their secrets are nowhere but with them.
CREATE TABLE agent_invitation (
  digest TEXT PRIMARY KEY, -- of its secret
  owner TEXT NOT NULL,
  ends_at INTEGER NOT NULL,
  agents_max INTEGER NOT NULL,
  token TEXT, -- a digest of the cluster's token at its time; NULL if older masters made it, until it is adopted
  maker TEXT, -- the digest of the credential that made it; NULL for the token itself
  once TEXT, -- fresh, if its agents get one task each; else NULL
  name TEXT, -- that it grants; NULL for any that is free
  labels TEXT, -- JSON: those that it grants; NULL while the token is
  projects TEXT -- JSON list: to which its agents are given; NULL if they are shared
) WITHOUT ROWID;
CREATE TABLE agent_credential (
  digest TEXT PRIMARY KEY, -- of the agent's own secret
  agent_id TEXT NOT NULL,
  invitation TEXT NOT NULL,
  at INTEGER NOT NULL, -- of its admission, or a later time at which its agent was listed
  revoked_at INTEGER,
  once TEXT, -- of a one-task agent: fresh, then spent; else NULL
  granted_from INTEGER, -- the log index from which it has a grant; NULL if older masters admitted it, until then
  name TEXT, -- of its agent; NULL until that has connected
  granted_name TEXT, -- as its invitation had them
  labels TEXT
) WITHOUT ROWID;
CREATE INDEX agent_credential_of ON agent_credential (agent_id);
CREATE INDEX agent_credential_named ON agent_credential (name);
CREATE INDEX agent_credential_valid ON agent_credential (granted_name) WHERE revoked_at IS NULL;
CREATE INDEX agent_credential_by ON agent_credential (invitation);

-- What was answered to a submission that came with a key.
CREATE TABLE request (
  key TEXT PRIMARY KEY,
  sha256 TEXT NOT NULL,
  at INTEGER NOT NULL,
  runs TEXT NOT NULL -- JSON: [id, number] of each run that it made
);
CREATE INDEX request_by_age ON request (at, key);

CREATE TABLE action (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  version INTEGER NOT NULL,
  sha256 TEXT NOT NULL,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL,
  allows_untrusted INTEGER NOT NULL DEFAULT 1, -- the same in all versions; those from before command version 5 do
  is_accepted INTEGER NOT NULL DEFAULT 1, -- 0: it gets no bound secret until an admin accepts it
  text TEXT NOT NULL,
  PRIMARY KEY (project, name, version)
);

-- The last number given to a run of a pipeline ("#42").
CREATE TABLE pipeline (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  last_number INTEGER NOT NULL,
  short_name TEXT, -- of a working tree's pipeline: its name without that of the tree
  PRIMARY KEY (project, name)
) WITHOUT ROWID;
CREATE INDEX pipeline_by_short_name ON pipeline (project, short_name) WHERE short_name IS NOT NULL;

CREATE TABLE run (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  number INTEGER NOT NULL,
  owner TEXT NOT NULL,
  started_by TEXT NOT NULL, -- JSON of its Trigger
  schedule_id TEXT, -- the schedule that made it, and for which of its times
  nominal INTEGER,
  state TEXT NOT NULL,
  reason TEXT NOT NULL,
  priority INTEGER NOT NULL,
  queue TEXT NOT NULL,
  concurrency TEXT, -- the group, with its project in front
  concurrency_limit INTEGER NOT NULL, -- how many of the group may run; 0 without a group
  retry_of TEXT, -- the run that this one tries again
  earlier_owners TEXT, -- JSON list: who started the runs that it tries again, or comes after
  causes TEXT, -- JSON of the Causes of it and of those runs; NULL if only users have started it
  notes TEXT NOT NULL, -- JSON list of what people must know of this run
  cancel_reason TEXT, -- not NULL once somebody asked for its end
  is_pinned INTEGER NOT NULL, -- 1: its output stays, whatever retention says
  output_bytes INTEGER, -- that its steps left, once it has ended
  output_dropped_at INTEGER, -- not NULL once its output is gone
  output_dropped_reason TEXT NOT NULL,
  is_untrusted INTEGER, -- 1: it, and what comes after it, is of a stranger
  stranger TEXT, -- which: untrusted runs share caches and concurrency groups only with those of the same
  debugged TEXT, -- JSON of its DebugMark: somebody had a shell in it, or in a run that it is made from
  needs_approval INTEGER, -- 1: it is of a fork, and nothing of it happens until its first task is approved
  repository_id TEXT, -- whose secrets, caches and concurrency groups it has; one that is added again has another id
  repository TEXT, -- this and the next five are of the GitFacts in its plan; NULL without these
  git_event TEXT,
  git_file TEXT,
  git_ref TEXT,
  git_commit TEXT,
  pull_request INTEGER,
  created_at INTEGER NOT NULL,
  started_at INTEGER,
  finished_at INTEGER,
  timezone TEXT, -- of the schedule of its `nominal`
  caption TEXT, -- JSON of the Caption in its plan, for lists
  is_backfill INTEGER NOT NULL DEFAULT 0, -- 1: it is for a past date, or follows such a run
  is_delayed INTEGER NOT NULL DEFAULT 0, -- 1: it joined its concurrency group behind a backfill, or behind such a run
  failed_before TEXT NOT NULL DEFAULT '[]', -- JSON: the tasks whose last result for its commit, file and ref is a failure
  is_undeployed INTEGER NOT NULL DEFAULT 0, -- 1: it is cancelled, but only for deployments that leave its check
  idle_since INTEGER, -- not NULL while it does nothing but wait for approvals
  idle_ms INTEGER NOT NULL DEFAULT 0, -- how long it was idle between its start and idle_since, or its end
  idle_before_start_ms INTEGER NOT NULL DEFAULT 0,
  identity TEXT, -- when it, or the run that it retries, was made: the SHA-256 of its action, or its repository's doubt
  plan TEXT NOT NULL, -- JSON of the Plan without its tasks, which stand in task.spec
  source TEXT NOT NULL -- the document as it was submitted
);
CREATE UNIQUE INDEX run_by_schedule ON run (schedule_id, nominal) WHERE schedule_id IS NOT NULL;
CREATE INDEX run_by_state ON run (state, id);
-- With the columns by which lists are filtered and which never change.
CREATE INDEX run_by_project ON run (project, id, name, queue, owner, started_by);
CREATE INDEX run_by_project_and_state ON run (project, state, id);
CREATE INDEX run_by_name ON run (project, name, id);
CREATE INDEX run_by_group ON run (concurrency, state, id) WHERE concurrency IS NOT NULL;
CREATE INDEX run_by_event ON run (project, git_event, state, id) WHERE git_event IS NOT NULL;
CREATE INDEX run_by_repository ON run (project, repository, git_event, state, id) WHERE repository IS NOT NULL;
CREATE INDEX run_by_ref ON run (project, repository, git_ref, git_event, state, id) WHERE repository IS NOT NULL;
CREATE INDEX run_by_ref_alone ON run (project, git_ref, git_event, state, id) WHERE git_ref IS NOT NULL;
CREATE INDEX run_by_file ON run (project, repository, git_ref, git_file, id) WHERE repository IS NOT NULL;
CREATE INDEX run_by_name_and_ref ON run (project, name, git_ref, id) WHERE repository_id IS NOT NULL;
CREATE INDEX run_by_commit ON run (project, git_commit, git_file, id) WHERE git_commit IS NOT NULL;
CREATE INDEX run_by_pull_request ON run (project, pull_request, repository, id) WHERE pull_request IS NOT NULL;
CREATE INDEX run_in_queue ON run (queue) WHERE state = 'running';
CREATE UNIQUE INDEX run_by_number ON run (project, name, number);
-- The last two are the same in each of its rows; with them SQLite can answer from the index alone.
CREATE INDEX run_with_output
  ON run (project, name, finished_at, id, output_bytes, is_untrusted, output_dropped_at, is_pinned)
  WHERE finished_at IS NOT NULL AND output_dropped_at IS NULL AND is_pinned = 0;

CREATE TABLE task (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  name TEXT NOT NULL,
  state TEXT NOT NULL,
  reason TEXT NOT NULL,
  needs TEXT NOT NULL, -- JSON list of names
  run_when TEXT NOT NULL, -- success, failure or always
  is_skip_planned INTEGER NOT NULL, -- 1: skipped by the plan itself, which holds nobody up; 2: the same, known late
  gang TEXT,
  has_volumes INTEGER NOT NULL, -- 1: what it works on stands on the agent of its gang, and nowhere else
  demand TEXT NOT NULL, -- JSON of its Demand
  queue_timeout_ms INTEGER, -- how long it may wait for a place
  cancel_reason TEXT, -- not NULL once the end of this task was asked for
  cleanup_until INTEGER, -- once it or its run was cancelled: until when what cleans up may go on
  kept_from TEXT, -- the run whose task of this name it stands for
  kept_position INTEGER, -- of that task, if its result is reused; else it has the same position there
  reuse_state TEXT, -- NULL without `reuse`; else waiting, due (the leader is asked for its key), hit or miss
  leg_of INTEGER, -- the position of its matrix
  legs_max INTEGER, -- of a matrix: how many of its legs may run at one time
  fails_fast INTEGER, -- of a matrix, 1: the first leg that fails ends the others
  may_fail INTEGER, -- 1: its failure counts as a success for the run and for others
  late_state TEXT, -- NULL unless parts of it are known late: then waiting, due (the leader is asked for them) or known
  cpus_milli INTEGER NOT NULL,
  memory_bytes INTEGER NOT NULL,
  gpus INTEGER NOT NULL,
  ready_at INTEGER NOT NULL, -- not to be placed before
  attempts INTEGER NOT NULL,
  failures TEXT NOT NULL, -- JSON: failure class -> how often
  attempt_id TEXT, -- the current attempt, or the last one
  unplaced_at INTEGER, -- since when the agent of its live attempt has no place for it; else NULL
  started_at INTEGER,
  finished_at INTEGER,
  spec TEXT NOT NULL, -- JSON of the Task; '' for a leg, which has that of its matrix
  PRIMARY KEY (run_id, position)
);
CREATE INDEX task_by_state ON task (state, run_id);
CREATE INDEX task_kept ON task (kept_from, run_id) WHERE kept_from IS NOT NULL;
CREATE INDEX task_reused ON task (kept_from, kept_position, run_id) WHERE kept_position IS NOT NULL;
-- Tasks that clean up after a cancelled run.
CREATE INDEX task_cleaning ON task (cleanup_until)
  WHERE cleanup_until IS NOT NULL AND cancel_reason IS NULL AND finished_at IS NULL;

CREATE INDEX task_unplaced ON task (run_id, position) WHERE unplaced_at IS NOT NULL;
CREATE INDEX task_leg ON task (run_id, leg_of, state) WHERE leg_of IS NOT NULL;
CREATE INDEX task_matrix ON task (run_id, state) WHERE legs_max IS NOT NULL;
CREATE INDEX task_due ON task (run_id, position) WHERE late_state = 'due' AND state = 'pending';
CREATE INDEX task_key_due ON task (run_id, position) WHERE reuse_state = 'due' AND state = 'pending';

-- How many runs and tasks there are of each state, so that nobody has to count them. Triggers keep these tables.
CREATE TABLE run_count (
  state TEXT NOT NULL,
  queue TEXT NOT NULL, -- this and the next are '' for runs that have ended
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
-- The sums of run_count, which has as many rows as waiting runs name queues.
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

-- What became known of tasks while their runs went on.
CREATE TABLE task_values (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  late TEXT NOT NULL, -- JSON list: its late values, in the order of the plan
  matrix TEXT, -- JSON: the values of a leg, by name
  outputs TEXT NOT NULL, -- JSON: what its steps left, by name; '' before its end
  PRIMARY KEY (run_id, position)
);

-- What the leader found for tasks with `reuse`.
CREATE TABLE task_key (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  key TEXT NOT NULL, -- '' if its inputs could not be known, or its run may not have them
  files TEXT NOT NULL, -- the digest of its files in a working tree, which its agent must confirm
  decided INTEGER NOT NULL, -- the log index of the hit or miss
  reason TEXT NOT NULL, -- of a miss
  files_key TEXT NOT NULL DEFAULT '', -- a digest of the task's name and checkout, without its other inputs
  patterns TEXT NOT NULL DEFAULT '[]', -- JSON list: those of `reuse.paths` that select files in a working tree
  images TEXT NOT NULL, -- JSON: the ids of the images with which it passed, by name
  inputs TEXT NOT NULL, -- JSON: of a miss, a digest of each input by its name
  PRIMARY KEY (run_id, position)
);
CREATE INDEX task_key_missed ON task_key (key, decided) WHERE reason != '';

-- What people were asked before tasks could be queued, and what they said.
CREATE TABLE approval (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL, -- of its task; legs have that of their matrix
  project TEXT NOT NULL,
  task TEXT NOT NULL,
  state TEXT NOT NULL, -- waiting, approved, rejected, expired or withdrawn
  asked_at INTEGER NOT NULL,
  until INTEGER NOT NULL,
  decided_at INTEGER, -- when it stopped waiting
  decided_by TEXT,
  approver TEXT, -- JSON of the Approver, as that one was then
  comment TEXT NOT NULL,
  message TEXT NOT NULL,
  terms TEXT NOT NULL, -- JSON of the ApprovalTerms
  unknown_starter TEXT NOT NULL DEFAULT '', -- why not all who started the run are known; '' if they are
  first_approver TEXT, -- the name of who approved first, where it takes two
  secret_versions TEXT, -- JSON list: which versions its secrets had when it was asked; NULL if older masters asked
  inputs TEXT NOT NULL, -- JSON: the texts that were given, by name
  PRIMARY KEY (run_id, position)
);
CREATE INDEX approval_waiting ON approval (project, run_id, position) WHERE state = 'waiting';
CREATE INDEX approval_by_end ON approval (until, run_id, position) WHERE state = 'waiting';

-- What tasks deploy to, one at a time.
CREATE TABLE environment (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  fence INTEGER NOT NULL, -- the log index at which its history or its rule last changed; 0 before that
  is_known INTEGER NOT NULL, -- 0: no deployment has begun since a restore; 2: only one has
  home_id TEXT, -- the repository of the last protected deployment
  rule TEXT NOT NULL, -- JSON of the EnvironmentRule
  PRIMARY KEY (project, name)
);

-- Tasks with `deploys`. A row that has begun stays when its run is removed, so it repeats some columns of that.
CREATE TABLE deployment (
  id INTEGER PRIMARY KEY, -- in the order in which their runs were made
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL, -- of its task; legs have that of their matrix
  project TEXT NOT NULL,
  environment TEXT NOT NULL,
  state TEXT NOT NULL, -- a DeploymentState, or how its task has ended; skipped if it is no part of the history
  age INTEGER NOT NULL, -- the id of the row that its retries began with; a rollback begins anew
  release INTEGER NOT NULL, -- the same, through rollbacks too
  begun INTEGER, -- its number among those of its environment that have taken the lock
  is_rollback INTEGER NOT NULL,
  is_protected INTEGER NOT NULL, -- 1: it has begun as one of the default branch, or as one that a rule allows
  is_stale INTEGER NOT NULL, -- 1: the leader is asked for a verdict
  is_kept INTEGER NOT NULL, -- 1: one of the last successes, which retention spares
  pipeline TEXT NOT NULL,
  number INTEGER NOT NULL,
  task TEXT NOT NULL,
  repository_id TEXT,
  repository TEXT,
  ref TEXT,
  commit_id TEXT,
  started_by TEXT NOT NULL, -- @LOGIN of who pushed, if the forge has told; else the owner of the run
  approved_by TEXT,
  confirmed_fence INTEGER, -- of its environment, when an admin approved its order
  created_at INTEGER NOT NULL,
  begun_at INTEGER,
  finished_at INTEGER,
  problem TEXT NOT NULL, -- why the leader has no verdict
  reason TEXT NOT NULL -- of its end
);
CREATE UNIQUE INDEX deployment_by_run ON deployment (run_id, position);
CREATE INDEX deployment_by_environment ON deployment (project, environment, id);
CREATE INDEX deployment_by_number ON deployment (project, environment, begun);
CREATE INDEX deployment_by_state ON deployment (state, project, environment, begun);
CREATE INDEX deployment_stale ON deployment (project, environment) WHERE is_stale;
CREATE INDEX deployment_kept ON deployment (project, environment) WHERE is_kept;

CREATE TABLE attempt (
  id TEXT PRIMARY KEY,
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL, -- of its task
  number INTEGER NOT NULL,
  agent_id TEXT NOT NULL,
  fence INTEGER NOT NULL, -- the log index of its assignment
  state TEXT NOT NULL, -- queued until the agent accepts it, then running, then how it ended
  failure TEXT,
  exit_code INTEGER,
  reason TEXT NOT NULL,
  runtime TEXT NOT NULL,
  is_returned INTEGER, -- 1: its agent gave it back before it began, so it counts as no failure and binds no gang
  assigned_at INTEGER NOT NULL,
  started_at INTEGER,
  finished_at INTEGER,
  placed_at INTEGER, -- when its wait on the agent ended; NULL without one
  images TEXT -- JSON: image name -> [digest, whether the jobs of its matrix share it]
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
  note TEXT, -- what was found of its cache
  started_at INTEGER,
  finished_at INTEGER,
  stdout_bytes INTEGER,
  stdout_sha256 TEXT,
  stdout_missing INTEGER, -- of those bytes, how many are not kept
  stderr_bytes INTEGER,
  stderr_sha256 TEXT,
  stderr_missing INTEGER,
  cpu_ms INTEGER, -- this and its peak memory are NULL unless it was measured
  memory_bytes INTEGER,
  PRIMARY KEY (attempt_id, id)
) WITHOUT ROWID;

-- Steps that failed and waited in their containers for a person.
CREATE TABLE hold (
  run_id TEXT NOT NULL,
  attempt_id TEXT NOT NULL,
  number INTEGER NOT NULL, -- in its attempt
  task TEXT NOT NULL,
  step TEXT NOT NULL,
  held_at INTEGER NOT NULL,
  until INTEGER NOT NULL,
  failure TEXT,
  exit_code INTEGER,
  outcome TEXT, -- NULL while the step is held
  decided_by TEXT,
  request_key TEXT, -- a digest of the request that decided it
  ended_at INTEGER, -- when its agent went on
  step_name TEXT NOT NULL,
  reason TEXT NOT NULL,
  PRIMARY KEY (run_id, attempt_id, number)
);
CREATE INDEX hold_open ON hold (run_id) WHERE outcome IS NULL;

-- Files that tasks left, by name. Their content is in blocks on the disks of masters.
CREATE TABLE artifact (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL, -- of its task
  name TEXT NOT NULL,
  attempt_id TEXT NOT NULL,
  bundle TEXT NOT NULL, -- the SHA-256 of its index
  files INTEGER NOT NULL,
  size INTEGER NOT NULL, -- bytes
  at INTEGER NOT NULL,
  kept_until INTEGER, -- whatever becomes of the run's output; NULL: no longer than that
  keep_ms INTEGER, -- its `keep`, if a task with `reuse` stored it
  PRIMARY KEY (run_id, position, name)
) WITHOUT ROWID;
CREATE INDEX artifact_by_bundle ON artifact (bundle);
CREATE INDEX artifact_by_end ON artifact (kept_until) WHERE kept_until IS NOT NULL;

-- Files that later runs of a pipeline begin with.
CREATE TABLE cache (
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  is_untrusted INTEGER NOT NULL, -- 1: written by runs that are not trusted
  stranger TEXT NOT NULL, -- of those runs; '' for trusted ones
  action TEXT NOT NULL, -- the SHA-256 of the registered action that alone uses it; '' for the pipeline's own
  repository_id TEXT NOT NULL, -- this and the next are of the runs that store it; '' unless they are of a repository
  git_ref TEXT NOT NULL,
  key TEXT NOT NULL,
  files_hash TEXT NOT NULL, -- a digest of its paths, a colon, and the hash of the files that it names
  run_id TEXT NOT NULL, -- that stored it
  bundle TEXT NOT NULL,
  files INTEGER NOT NULL,
  size INTEGER NOT NULL,
  at INTEGER NOT NULL,
  used_at INTEGER NOT NULL, -- or some hours earlier
  PRIMARY KEY (project, pipeline, is_untrusted, stranger, action, repository_id, git_ref, key, files_hash)
) WITHOUT ROWID;
CREATE INDEX cache_by_use ON cache (used_at);
CREATE INDEX cache_by_ref ON cache (repository_id, git_ref);

-- What the reports of an attempt's tests say.
CREATE TABLE test_report (
  attempt_id TEXT PRIMARY KEY,
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  summary TEXT NOT NULL -- JSON
);
CREATE INDEX test_report_by_run ON test_report (run_id, position);

CREATE TABLE agent (
  id TEXT PRIMARY KEY,
  name TEXT NOT NULL,
  incarnation TEXT NOT NULL,
  epoch INTEGER NOT NULL,
  state TEXT NOT NULL, -- up or lost
  reason TEXT NOT NULL,
  is_draining INTEGER NOT NULL,
  drain_until INTEGER, -- when what it runs is to be stopped
  info TEXT NOT NULL, -- JSON of its AgentInfo
  cpus_milli INTEGER NOT NULL,
  memory_bytes INTEGER NOT NULL,
  gpus INTEGER NOT NULL,
  slots INTEGER NOT NULL,
  at INTEGER NOT NULL -- of its last change
) WITHOUT ROWID;

-- Agents that take only the tasks of some projects. A row stays when its agent is removed, since that may come back.
CREATE TABLE agent_projects (
  agent_id TEXT PRIMARY KEY,
  projects TEXT NOT NULL -- JSON list; with an empty one the agent takes no work
) WITHOUT ROWID;

-- The sum of each project's output, artifacts and caches, unless that is 0.
CREATE TABLE project_stored (
  project TEXT PRIMARY KEY,
  stored_bytes INTEGER NOT NULL
) WITHOUT ROWID;

-- The part of that sum which untrusted runs left, unless that is 0.
CREATE TABLE untrusted_stored (
  project TEXT PRIMARY KEY,
  stored_bytes INTEGER NOT NULL
) WITHOUT ROWID;

-- Projects that were removed, for a while: commands that were on their way are refused.
CREATE TABLE removed_project (
  name TEXT PRIMARY KEY,
  at INTEGER NOT NULL
) WITHOUT ROWID;

-- Queues that something was said about; others have the defaults.
CREATE TABLE queue (
  name TEXT PRIMARY KEY,
  priority INTEGER NOT NULL,
  run_limit INTEGER, -- how many of its runs may run at one time, in each project
  placing TEXT NOT NULL, -- spread or pack
  allows_untrusted INTEGER NOT NULL DEFAULT 1 -- those from before command version 5 do
) WITHOUT ROWID;

-- What is to be run by itself, and when.
CREATE TABLE schedule (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  definition TEXT NOT NULL, -- under whose name it was set
  owner TEXT NOT NULL,
  fence INTEGER NOT NULL, -- the log index of its last change; who knows an older one does not know it
  is_enabled INTEGER NOT NULL,
  paused_reason TEXT NOT NULL,
  decided_until INTEGER NOT NULL, -- all its times up to here are decided
  created_at INTEGER NOT NULL,
  at INTEGER NOT NULL, -- of its last change
  spec TEXT NOT NULL, -- JSON of the Schedule
  action TEXT, -- what is run, if that is not the source
  start_node TEXT,
  repository_id TEXT, -- whose `file` has it; NULL if somebody set it
  file TEXT,
  causes TEXT, -- JSON of the Causes of the commit in which that file last changed it
  results INTEGER NOT NULL DEFAULT 0, -- its rows in time_result
  forgotten_until INTEGER NOT NULL DEFAULT 0, -- its times up to here may have lost their rows
  retimed_at INTEGER NOT NULL DEFAULT 0, -- when its cron expression or time zone last changed
  sha256 TEXT NOT NULL, -- of the source, unless that is a `file`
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

-- What became of the latest times of schedules; of times that were missed, one row for neighbours.
CREATE TABLE fire (
  schedule_id TEXT NOT NULL,
  nominal INTEGER NOT NULL,
  until INTEGER NOT NULL, -- the last of the times that it stands for
  count INTEGER, -- how many they are; NULL for more than anybody counted
  outcome TEXT NOT NULL, -- ran, skipped, missed or failed
  run_id TEXT,
  at INTEGER NOT NULL,
  reason TEXT NOT NULL,
  PRIMARY KEY (schedule_id, nominal)
) WITHOUT ROWID;

-- The newest run for each of the latest times of schedules, with its TimeState. A row outlasts its run.
CREATE TABLE time_result (
  schedule_id TEXT NOT NULL,
  nominal INTEGER NOT NULL,
  run_id TEXT NOT NULL,
  state TEXT NOT NULL,
  since INTEGER, -- the run covers (since, nominal]; this and `day` are NULL if its plan was gone at the upgrade
  day TEXT,
  cron TEXT, -- this and `timezone` are of the schedule at the time; NULL before command version 6
  timezone TEXT,
  PRIMARY KEY (schedule_id, nominal)
) WITHOUT ROWID;
CREATE INDEX time_result_by_run ON time_result (run_id);

-- The runs that follow the run of a time_result by `after`, with their TimeState: see times/followers.py.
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

-- Removed schedules whose history is kept. `at` is the removal, `identity` the JSON of a ScheduleIdentity.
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

-- The latest backfill of each schedule, as JSON; `has_room` is 1 while the leader owes it a run.
CREATE TABLE backfill (
  schedule_id TEXT PRIMARY KEY,
  owner TEXT NOT NULL,
  has_room INTEGER NOT NULL,
  spec TEXT NOT NULL
) WITHOUT ROWID;
CREATE INDEX backfill_with_room ON backfill (schedule_id) WHERE has_room = 1;

-- What runs when somebody outside says so, signed with the secret.
CREATE TABLE webhook (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  owner TEXT NOT NULL,
  fence INTEGER NOT NULL, -- the log index of its last change
  created_at INTEGER NOT NULL,
  at INTEGER NOT NULL, -- of its last change
  known_by TEXT, -- JSON list: who has seen its secret, besides its owner
  spec TEXT NOT NULL, -- JSON of the Webhook
  action TEXT, -- what is run, if that is not the source
  secret TEXT NOT NULL, -- as it is: a signature can be made with nothing less
  source TEXT NOT NULL
);
CREATE UNIQUE INDEX webhook_by_name ON webhook (project, name);

-- Deliveries that made a run, by each of the keys by which they are known again.
CREATE TABLE webhook_delivery (
  webhook_id TEXT NOT NULL,
  key TEXT NOT NULL,
  at INTEGER NOT NULL,
  until INTEGER NOT NULL, -- when it may be forgotten
  run_id TEXT NOT NULL,
  number INTEGER NOT NULL,
  PRIMARY KEY (webhook_id, key)
) WITHOUT ROWID;
CREATE INDEX webhook_delivery_by_age ON webhook_delivery (until);

-- Servers of repositories with an API. Their credentials are secrets.
CREATE TABLE forge (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL, -- of its last change
  spec TEXT NOT NULL, -- JSON of the Forge
  PRIMARY KEY (project, name)
);

-- Git repositories whose events start runs.
CREATE TABLE repository (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  forge TEXT NOT NULL, -- '' without one
  owner TEXT NOT NULL,
  fence INTEGER NOT NULL, -- the log index of its last change
  created_at INTEGER NOT NULL,
  at INTEGER NOT NULL, -- of its last change
  default_branch TEXT NOT NULL,
  has_heads INTEGER NOT NULL, -- 0 until its heads are noted, which makes no runs
  problem TEXT NOT NULL, -- why it could not be read at the last try
  is_lost INTEGER NOT NULL DEFAULT 0, -- 1: its server says that it has moved, does not know it, or refuses it
  is_restored INTEGER NOT NULL DEFAULT 0, -- 1: its heads are those of a backup, and may have run since
  status_scope TEXT NOT NULL DEFAULT '', -- part of the names of its statuses, if another had its address first
  forge_id TEXT NOT NULL DEFAULT '', -- by which its forge knows it; '' until that has told
  standing TEXT NOT NULL DEFAULT 'same', -- whether its address has that one: same, unconfirmed or replaced
  spec TEXT NOT NULL -- JSON of the Repository
);
CREATE UNIQUE INDEX repository_by_name ON repository (project, name);

-- Its branches, tags and open pull requests, at the commits whose runs are made.
CREATE TABLE head (
  repository_id TEXT NOT NULL,
  ref TEXT NOT NULL, -- refs/heads/NAME, refs/tags/NAME or refs/pull/NUMBER
  commit_id TEXT NOT NULL,
  at INTEGER NOT NULL,
  pull_request TEXT, -- JSON of the PullRequest
  files TEXT, -- JSON list of the files of the commit that events may start; NULL if they were not read
  skips TEXT, -- JSON: those that need no run, each with the run that it relies on or ''; NULL if that is not known
  causes TEXT, -- JSON of the Causes of its commit; NULL if no move has brought that
  PRIMARY KEY (repository_id, ref)
) WITHOUT ROWID;

-- Who moved the refs of repositories lately, as their forges have told; and bindings of secrets that were suspended.
CREATE TABLE push (
  repository_id TEXT NOT NULL,
  ref TEXT NOT NULL,
  commit_id TEXT NOT NULL, -- '' for the last deletion of the ref
  former_id TEXT NOT NULL, -- '' if the ref was new, '?' if that is not told
  account TEXT NOT NULL, -- JSON of the ForgeAccount
  is_author INTEGER NOT NULL,
  at INTEGER NOT NULL,
  PRIMARY KEY (repository_id, ref, commit_id, former_id, account, is_author)
) WITHOUT ROWID;
CREATE INDEX push_by_time ON push (repository_id, at);
CREATE TABLE suspension (
  project TEXT NOT NULL,
  secret TEXT NOT NULL,
  repository_id TEXT NOT NULL,
  branch TEXT NOT NULL, -- '' for all of the repository
  reason TEXT NOT NULL,
  renewed_at INTEGER,
  PRIMARY KEY (project, secret, repository_id, branch)
) WITHOUT ROWID;

-- The latest moves of its heads, and deliveries that moved none.
CREATE TABLE repository_event (
  repository_id TEXT NOT NULL,
  number INTEGER NOT NULL,
  at INTEGER NOT NULL,
  cause TEXT NOT NULL, -- how the masters came to look
  ref TEXT NOT NULL, -- '' if no head has moved
  commit_id TEXT NOT NULL, -- '' if the head is gone
  runs TEXT NOT NULL, -- JSON list of ids
  reason TEXT NOT NULL, -- why files made no run
  PRIMARY KEY (repository_id, number)
) WITHOUT ROWID;

-- The run by which each ref has a part in a status at a forge, and what the forge was told.
CREATE TABLE commit_status (
  repository_id TEXT NOT NULL,
  commit_id TEXT NOT NULL,
  context TEXT NOT NULL,
  ref TEXT NOT NULL, -- this and the next are of its run
  event TEXT NOT NULL,
  base TEXT NOT NULL, -- of the run's pull request; '' without one
  source_ref TEXT NOT NULL, -- for a pull request its branch, unless that is in a fork; else the ref
  run_id TEXT NOT NULL, -- a run that has not passed may be removed, while the ref is at this commit
  rank INTEGER NOT NULL, -- 0: of a fork, 2: of the default branch, else 1
  is_final INTEGER NOT NULL, -- 1: the end of the run is posted, or was given up
  posted TEXT NOT NULL, -- state and description of the status that it has a part in
  problem TEXT NOT NULL, -- of the last try
  PRIMARY KEY (repository_id, commit_id, context, ref, event)
) WITHOUT ROWID;
CREATE INDEX commit_status_by_run ON commit_status (run_id);
CREATE INDEX commit_status_failing ON commit_status (repository_id, run_id) WHERE problem != '';
CREATE INDEX commit_status_open ON commit_status (repository_id, run_id) WHERE is_final = 0;

-- Runs of tasks that others may rely on, by ref. How they ended stands in `task` and `run`.
-- For `paths`: the last run of each task with a fingerprint. For `reuse`: the last success with each key.
CREATE TABLE task_result (
  key TEXT NOT NULL DEFAULT '', -- '' for `paths`
  repository_id TEXT NOT NULL, -- this and the next are '' without a repository
  ref TEXT NOT NULL,
  file TEXT NOT NULL, -- for `reuse`, the name of the pipeline
  task TEXT NOT NULL, -- '' for the whole file
  until INTEGER, -- when a result with a key expires
  run_id TEXT NOT NULL, -- which may be of the default branch, if the task has not run on this ref
  position INTEGER, -- of the task in that run; NULL for the whole file
  commit_id TEXT NOT NULL, -- the newest one that is known to have the same files as that run, for this task
  files_key TEXT NOT NULL DEFAULT '', -- that of its task_key
  definitions TEXT NOT NULL, -- JSON list, of its Fingerprint
  PRIMARY KEY (repository_id, ref, file, task, key)
);
CREATE INDEX task_result_by_run ON task_result (run_id, task);
CREATE INDEX task_result_by_key ON task_result (key) WHERE key != '';
CREATE INDEX task_result_by_name ON task_result (file, repository_id, ref, task, key) WHERE key != '';
CREATE INDEX task_result_by_age ON task_result (repository_id, ref, file, task, until) WHERE key != '';
CREATE INDEX task_result_by_files ON task_result (files_key) WHERE files_key != '';

-- Where each task with `paths` or `reuse` last passed, by ref. A row outlives its run.
CREATE TABLE last_pass (
  repository_id TEXT NOT NULL, -- this and the next are '' for a working tree
  ref TEXT NOT NULL, -- or '*' for the latest on any ref
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL, -- its file; for a working tree, its name
  task TEXT NOT NULL, -- '' for `paths` in `on`
  key TEXT NOT NULL, -- paths or reuse.paths
  run_id TEXT NOT NULL, -- orders the records
  commit_id TEXT NOT NULL,
  patterns TEXT NOT NULL, -- JSON list: those that selected files in a working tree
  PRIMARY KEY (repository_id, ref, project, pipeline, task, key)
);

-- Definitions that are run when runs of others have ended.
CREATE TABLE after_rule (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  definition TEXT NOT NULL,
  owner TEXT NOT NULL,
  fence INTEGER NOT NULL, -- the log index of its last change
  created_at INTEGER NOT NULL,
  at INTEGER NOT NULL, -- of its last change
  spec TEXT NOT NULL, -- JSON of the AfterRule
  source TEXT NOT NULL
);
CREATE UNIQUE INDEX after_rule_by_definition ON after_rule (project, definition);

-- After runs of which pipelines each of them may be due.
CREATE TABLE after_pipeline (
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  after_id TEXT NOT NULL,
  PRIMARY KEY (project, pipeline, after_id)
) WITHOUT ROWID;
CREATE INDEX after_pipeline_of ON after_pipeline (after_id);

-- What is due after a run that has ended, and of the latest what became of it.
CREATE TABLE after_due (
  after_id TEXT NOT NULL,
  run_id TEXT NOT NULL, -- that has ended
  at INTEGER NOT NULL, -- of that end, then of the decision
  depth INTEGER NOT NULL, -- how many runs came after each other, with the one that is due
  outcome TEXT NOT NULL, -- '' while it is due; then ran, skipped or failed
  made_run_id TEXT,
  reason TEXT NOT NULL,
  PRIMARY KEY (after_id, run_id)
) WITHOUT ROWID;
CREATE INDEX after_due_now ON after_due (at, run_id, after_id) WHERE outcome = '';
CREATE INDEX after_due_by_age ON after_due (after_id, at, run_id);

-- Who is told of runs that end; the spec has what nobody may see.
CREATE TABLE receiver (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL, -- of its last change
  spec TEXT NOT NULL, -- JSON of the Receiver
  PRIMARY KEY (project, name)
);

-- Notices of runs that have ended or wait for an approval, each to one receiver.
CREATE TABLE delivery (
  run_id TEXT NOT NULL, -- the id of a schedule, if it is about `missed` times
  position INTEGER NOT NULL, -- among those of the run, from 1
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  receiver TEXT, -- NULL: the plan says where to
  notify INTEGER, -- which of those of the plan it is, if it is one
  approval INTEGER, -- the position of the task that waits; NULL for the end of the run
  state TEXT NOT NULL, -- waiting, delivered or given_up
  tries INTEGER NOT NULL,
  due_at INTEGER, -- of one that waits: when it is tried next
  created_at INTEGER NOT NULL,
  ended_at INTEGER,
  status INTEGER, -- of the last answer, if there was one
  reason TEXT NOT NULL,
  is_fixed INTEGER, -- 1: its run has fixed its pipeline
  missed TEXT, -- JSON of the MissedTimes
  PRIMARY KEY (run_id, position)
) WITHOUT ROWID;
CREATE INDEX delivery_waiting ON delivery (created_at, run_id, position) WHERE state = 'waiting';

-- The newest run that has passed or failed, for as long as it is kept.
CREATE TABLE last_result (
  lane TEXT PRIMARY KEY, -- JSON list: project, pipeline, repository, event and ref
  run_id TEXT NOT NULL,
  first_number INTEGER NOT NULL, -- of the run that it repeats, or its own
  is_failure INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX last_result_by_run ON last_result (run_id);

-- How long output is kept, where something was said about it; '*' is for all other pipelines of the project.
CREATE TABLE retention (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  age_ms INTEGER, -- NULL: no such bound
  bytes_max INTEGER,
  runs_max INTEGER,
  history_age_ms INTEGER, -- of the runs themselves
  history_runs_max INTEGER,
  PRIMARY KEY (project, name)
) WITHOUT ROWID;

-- Runs that were removed, for a while: what a master that was away still has of them goes, too.
CREATE TABLE removed_run (
  id TEXT PRIMARY KEY,
  at INTEGER NOT NULL,
  reason TEXT NOT NULL
) WITHOUT ROWID;
CREATE INDEX removed_run_by_age ON removed_run (at);

-- The audit trail; `id` is the log index and a counter, the same on every master.
CREATE TABLE audit (
  id INTEGER PRIMARY KEY,
  at INTEGER NOT NULL,
  first_at INTEGER, -- when it happened, if it had to wait for its command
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

-- Runs whose output is in an archive; of one that was dropped since, it is to be deleted there.
CREATE TABLE archived (
  run_id TEXT PRIMARY KEY,
  url TEXT NOT NULL,
  place TEXT NOT NULL, -- in the run's directory there: of the one leader, and the one try, that stored it
  at INTEGER NOT NULL
) WITHOUT ROWID;

-- What happened to a run, in order; `id` is the log index and a counter, the same on every master.
CREATE TABLE event (
  id INTEGER PRIMARY KEY,
  run_id TEXT NOT NULL,
  at INTEGER NOT NULL,
  kind TEXT NOT NULL,
  fields TEXT NOT NULL -- JSON
);
CREATE INDEX event_by_run ON event (run_id, id);
