-- Migrates from schema 7 (the first release). Each statement must end with a semicolon at the end of a line.
ALTER TABLE task ADD COLUMN cleanup_until INTEGER;
CREATE INDEX task_cleaning ON task (cleanup_until)
  WHERE cleanup_until IS NOT NULL AND cancel_reason IS NULL AND finished_at IS NULL;
ALTER TABLE retention ADD COLUMN history_age_ms INTEGER;
ALTER TABLE retention ADD COLUMN history_runs_max INTEGER;
CREATE TABLE login (
  digest TEXT PRIMARY KEY,
  owner TEXT NOT NULL,
  made_at INTEGER NOT NULL,
  used_at INTEGER NOT NULL,
  ends_at INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX login_by_use ON login (used_at, digest);
CREATE TABLE login_link (
  digest TEXT PRIMARY KEY,
  owner TEXT NOT NULL,
  ends_at INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TABLE removed_run (
  id TEXT PRIMARY KEY,
  at INTEGER NOT NULL,
  reason TEXT NOT NULL
) WITHOUT ROWID;
CREATE INDEX removed_run_by_age ON removed_run (at);
DROP INDEX run_by_project;
CREATE INDEX run_by_project ON run (project, id, name, queue, owner, started_by);
ALTER TABLE task ADD COLUMN leg_of INTEGER;
ALTER TABLE task ADD COLUMN legs_max INTEGER;
ALTER TABLE task ADD COLUMN fails_fast INTEGER;
ALTER TABLE task ADD COLUMN may_fail INTEGER;
ALTER TABLE task ADD COLUMN late_state TEXT;
CREATE INDEX task_leg ON task (run_id, leg_of, state) WHERE leg_of IS NOT NULL;
CREATE INDEX task_matrix ON task (run_id, state) WHERE legs_max IS NOT NULL;
CREATE INDEX task_due ON task (run_id, position) WHERE late_state = 'due' AND state = 'pending';
CREATE TABLE task_values (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  late TEXT NOT NULL,
  matrix TEXT,
  outputs TEXT NOT NULL,
  PRIMARY KEY (run_id, position)
);
ALTER TABLE run ADD COLUMN is_untrusted INTEGER;
CREATE TABLE artifact (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  name TEXT NOT NULL,
  attempt_id TEXT NOT NULL,
  bundle TEXT NOT NULL,
  files INTEGER NOT NULL,
  size INTEGER NOT NULL,
  at INTEGER NOT NULL,
  kept_until INTEGER,
  PRIMARY KEY (run_id, position, name)
) WITHOUT ROWID;
CREATE INDEX artifact_by_end ON artifact (kept_until) WHERE kept_until IS NOT NULL;
CREATE TABLE cache (
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  is_untrusted INTEGER NOT NULL,
  key TEXT NOT NULL,
  files_hash TEXT NOT NULL,
  run_id TEXT NOT NULL,
  bundle TEXT NOT NULL,
  files INTEGER NOT NULL,
  size INTEGER NOT NULL,
  at INTEGER NOT NULL,
  used_at INTEGER NOT NULL,
  PRIMARY KEY (project, pipeline, is_untrusted, key, files_hash)
) WITHOUT ROWID;
CREATE INDEX cache_by_use ON cache (used_at);
CREATE TABLE test_report (
  attempt_id TEXT PRIMARY KEY,
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  summary TEXT NOT NULL
);
CREATE INDEX test_report_by_run ON test_report (run_id, position);
CREATE TABLE secret (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  version INTEGER NOT NULL,
  data_key TEXT NOT NULL,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL,
  rule TEXT NOT NULL,
  sealed TEXT NOT NULL,
  PRIMARY KEY (project, name)
);
CREATE INDEX secret_by_key ON secret (data_key);
CREATE TABLE data_key (
  id TEXT PRIMARY KEY,
  wrapped_by TEXT NOT NULL,
  at INTEGER NOT NULL,
  wrapped TEXT NOT NULL
) WITHOUT ROWID;
CREATE TABLE agent_invitation (
  digest TEXT PRIMARY KEY,
  owner TEXT NOT NULL,
  ends_at INTEGER NOT NULL,
  agents_max INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TABLE agent_credential (
  digest TEXT PRIMARY KEY,
  agent_id TEXT NOT NULL,
  invitation TEXT NOT NULL,
  at INTEGER NOT NULL,
  revoked_at INTEGER
) WITHOUT ROWID;
CREATE INDEX agent_credential_of ON agent_credential (agent_id);
CREATE INDEX agent_credential_by ON agent_credential (invitation);
