-- Migrates from schema 9. Each statement must end with a semicolon at the end of a line.
ALTER TABLE repository ADD COLUMN is_lost INTEGER NOT NULL DEFAULT 0;
ALTER TABLE repository ADD COLUMN is_restored INTEGER NOT NULL DEFAULT 0;
ALTER TABLE repository ADD COLUMN status_scope TEXT NOT NULL DEFAULT '';
ALTER TABLE user ADD COLUMN groups_at INTEGER;
ALTER TABLE former_user ADD COLUMN user TEXT;
CREATE INDEX former_user_of ON former_user (user) WHERE user IS NOT NULL;
CREATE TABLE linked_account (
  user TEXT NOT NULL,
  provider TEXT NOT NULL,
  account_id TEXT NOT NULL,
  login TEXT NOT NULL,
  at INTEGER NOT NULL,
  PRIMARY KEY (user, provider, account_id, login)
) WITHOUT ROWID;
CREATE TABLE environment (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  fence INTEGER NOT NULL,
  is_known INTEGER NOT NULL,
  home_id TEXT,
  rule TEXT NOT NULL,
  PRIMARY KEY (project, name)
);
CREATE TABLE deployment (
  id INTEGER PRIMARY KEY,
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  project TEXT NOT NULL,
  environment TEXT NOT NULL,
  state TEXT NOT NULL,
  age INTEGER NOT NULL,
  release INTEGER NOT NULL,
  begun INTEGER,
  is_rollback INTEGER NOT NULL,
  is_protected INTEGER NOT NULL,
  is_stale INTEGER NOT NULL,
  is_kept INTEGER NOT NULL,
  pipeline TEXT NOT NULL,
  number INTEGER NOT NULL,
  task TEXT NOT NULL,
  repository_id TEXT,
  repository TEXT,
  ref TEXT,
  commit_id TEXT,
  started_by TEXT NOT NULL,
  approved_by TEXT,
  confirmed_fence INTEGER,
  created_at INTEGER NOT NULL,
  begun_at INTEGER,
  finished_at INTEGER,
  problem TEXT NOT NULL,
  reason TEXT NOT NULL
);
CREATE UNIQUE INDEX deployment_by_run ON deployment (run_id, position);
CREATE INDEX deployment_by_environment ON deployment (project, environment, id);
CREATE INDEX deployment_by_number ON deployment (project, environment, begun);
CREATE INDEX deployment_by_state ON deployment (state, project, environment, begun);
CREATE INDEX deployment_stale ON deployment (project, environment) WHERE is_stale;
CREATE INDEX deployment_kept ON deployment (project, environment) WHERE is_kept;
ALTER TABLE head ADD COLUMN skips TEXT;
ALTER TABLE run ADD COLUMN timezone TEXT;
ALTER TABLE run ADD COLUMN caption TEXT;
ALTER TABLE run ADD COLUMN is_backfill INTEGER NOT NULL DEFAULT 0;
ALTER TABLE run ADD COLUMN is_delayed INTEGER NOT NULL DEFAULT 0;
ALTER TABLE delivery ADD COLUMN is_fixed INTEGER;
ALTER TABLE delivery ADD COLUMN missed TEXT;
CREATE TABLE last_result (
  lane TEXT PRIMARY KEY,
  run_id TEXT NOT NULL,
  first_number INTEGER NOT NULL,
  is_failure INTEGER NOT NULL
) WITHOUT ROWID;
CREATE INDEX last_result_by_run ON last_result (run_id);
ALTER TABLE token ADD COLUMN known_by TEXT;
ALTER TABLE webhook ADD COLUMN known_by TEXT;
ALTER TABLE repository ADD COLUMN forge_id TEXT NOT NULL DEFAULT '';
ALTER TABLE repository ADD COLUMN standing TEXT NOT NULL DEFAULT 'same';
ALTER TABLE head ADD COLUMN causes TEXT;
ALTER TABLE run ADD COLUMN causes TEXT;
ALTER TABLE run ADD COLUMN failed_before TEXT NOT NULL DEFAULT '[]';
ALTER TABLE run ADD COLUMN is_undeployed INTEGER NOT NULL DEFAULT 0;
ALTER TABLE run ADD COLUMN idle_since INTEGER;
ALTER TABLE run ADD COLUMN idle_ms INTEGER NOT NULL DEFAULT 0;
ALTER TABLE run ADD COLUMN idle_before_start_ms INTEGER NOT NULL DEFAULT 0;
ALTER TABLE run ADD COLUMN identity TEXT;
CREATE INDEX hold_open ON hold (run_id) WHERE outcome IS NULL;
ALTER TABLE schedule ADD COLUMN causes TEXT;
ALTER TABLE schedule ADD COLUMN results INTEGER NOT NULL DEFAULT 0;
ALTER TABLE schedule ADD COLUMN forgotten_until INTEGER NOT NULL DEFAULT 0;
CREATE TABLE time_result (
  schedule_id TEXT NOT NULL,
  nominal INTEGER NOT NULL,
  run_id TEXT NOT NULL,
  state TEXT NOT NULL,
  PRIMARY KEY (schedule_id, nominal)
) WITHOUT ROWID;
CREATE INDEX time_result_by_run ON time_result (run_id);
CREATE TABLE backfill (
  schedule_id TEXT PRIMARY KEY,
  owner TEXT NOT NULL,
  has_room INTEGER NOT NULL,
  spec TEXT NOT NULL
) WITHOUT ROWID;
CREATE INDEX backfill_with_room ON backfill (schedule_id) WHERE has_room = 1;
ALTER TABLE approval ADD COLUMN unknown_starter TEXT NOT NULL DEFAULT '';
ALTER TABLE approval ADD COLUMN first_approver TEXT;
CREATE TABLE push (
  repository_id TEXT NOT NULL,
  ref TEXT NOT NULL,
  commit_id TEXT NOT NULL,
  former_id TEXT NOT NULL,
  account TEXT NOT NULL,
  is_author INTEGER NOT NULL,
  at INTEGER NOT NULL,
  PRIMARY KEY (repository_id, ref, commit_id, former_id, account, is_author)
) WITHOUT ROWID;
CREATE INDEX push_by_time ON push (repository_id, at);
CREATE TABLE suspension (
  project TEXT NOT NULL,
  secret TEXT NOT NULL,
  repository_id TEXT NOT NULL,
  branch TEXT NOT NULL,
  reason TEXT NOT NULL,
  renewed_at INTEGER,
  PRIMARY KEY (project, secret, repository_id, branch)
) WITHOUT ROWID;
ALTER TABLE action ADD COLUMN is_accepted INTEGER NOT NULL DEFAULT 1;
ALTER TABLE approval ADD COLUMN secret_versions TEXT;
ALTER TABLE secret ADD COLUMN value_index INTEGER NOT NULL DEFAULT 0;
ALTER TABLE project ADD COLUMN is_strict INTEGER NOT NULL DEFAULT 0;
ALTER TABLE action ADD COLUMN allows_untrusted INTEGER NOT NULL DEFAULT 1;
ALTER TABLE queue ADD COLUMN allows_untrusted INTEGER NOT NULL DEFAULT 1;
CREATE TABLE untrusted_stored (
  project TEXT PRIMARY KEY,
  stored_bytes INTEGER NOT NULL
) WITHOUT ROWID;
INSERT INTO untrusted_stored (project, stored_bytes)
SELECT project, CAST(MIN(TOTAL(size), 9007199254740992) AS INTEGER) FROM (
  SELECT project, output_bytes AS size FROM run WHERE output_dropped_at IS NULL AND is_untrusted
  UNION ALL SELECT run.project, artifact.size FROM artifact JOIN run ON run.id = artifact.run_id WHERE is_untrusted
  UNION ALL SELECT project, size FROM cache WHERE is_untrusted)
GROUP BY project HAVING TOTAL(size) > 0;
DROP INDEX run_with_output;
CREATE INDEX run_with_output
  ON run (project, name, finished_at, id, output_bytes, is_untrusted, output_dropped_at, is_pinned)
  WHERE finished_at IS NOT NULL AND output_dropped_at IS NULL AND is_pinned = 0;
ALTER TABLE commit_status RENAME TO former_status;
CREATE TABLE commit_status (
  repository_id TEXT NOT NULL,
  commit_id TEXT NOT NULL,
  context TEXT NOT NULL,
  ref TEXT NOT NULL,
  event TEXT NOT NULL,
  base TEXT NOT NULL,
  source_ref TEXT NOT NULL,
  run_id TEXT NOT NULL,
  rank INTEGER NOT NULL,
  is_final INTEGER NOT NULL,
  posted TEXT NOT NULL,
  problem TEXT NOT NULL,
  PRIMARY KEY (repository_id, commit_id, context, ref, event)
) WITHOUT ROWID;
INSERT INTO commit_status (repository_id, commit_id, context, ref, event, base, source_ref, run_id, rank, is_final,
                           posted, problem)
SELECT former.repository_id, commit_id, context, git_ref, git_event, COALESCE(json_extract(about, '$.base'), ''),
       IIF(git_event = 'pull_request' AND rank, COALESCE('refs/heads/' || json_extract(about, '$.branch'), git_ref), git_ref),
       run_id, rank, is_final, posted, problem
FROM former_status AS former JOIN (
  SELECT id, git_ref, git_event, IIF(json_valid(plan), json_extract(plan, '$.git.pull_request'), NULL) AS about FROM run
) AS run ON run.id = run_id;
DROP TABLE former_status;
CREATE INDEX commit_status_by_run ON commit_status (run_id);
CREATE INDEX commit_status_failing ON commit_status (repository_id, run_id) WHERE problem != '';
CREATE INDEX commit_status_open ON commit_status (repository_id, run_id) WHERE is_final = 0;
CREATE TABLE task_result (
  key TEXT NOT NULL DEFAULT '',
  repository_id TEXT NOT NULL,
  ref TEXT NOT NULL,
  file TEXT NOT NULL,
  task TEXT NOT NULL,
  until INTEGER,
  run_id TEXT NOT NULL,
  position INTEGER,
  commit_id TEXT NOT NULL,
  definitions TEXT NOT NULL,
  PRIMARY KEY (repository_id, ref, file, task, key)
);
CREATE INDEX task_result_by_run ON task_result (run_id, task);
CREATE INDEX task_result_by_key ON task_result (key) WHERE key != '';
CREATE INDEX task_result_by_name ON task_result (file, repository_id, ref, task, key) WHERE key != '';
CREATE INDEX task_result_by_age ON task_result (repository_id, ref, file, task, until) WHERE key != '';
ALTER TABLE pipeline ADD COLUMN short_name TEXT;
CREATE INDEX pipeline_by_short_name ON pipeline (project, short_name) WHERE short_name IS NOT NULL;
ALTER TABLE task ADD COLUMN kept_position INTEGER;
ALTER TABLE task ADD COLUMN reuse_state TEXT;
CREATE INDEX task_key_due ON task (run_id, position) WHERE reuse_state = 'due' AND state = 'pending';
ALTER TABLE artifact ADD COLUMN keep_ms INTEGER;
CREATE TABLE task_key (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  key TEXT NOT NULL,
  files TEXT NOT NULL,
  decided INTEGER NOT NULL,
  reason TEXT NOT NULL,
  images TEXT NOT NULL,
  inputs TEXT NOT NULL,
  PRIMARY KEY (run_id, position)
);
CREATE INDEX task_key_missed ON task_key (key, decided) WHERE reason != '';
CREATE INDEX task_reused ON task (kept_from, kept_position, run_id) WHERE kept_position IS NOT NULL;
ALTER TABLE attempt ADD COLUMN placed_at INTEGER;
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
INSERT INTO run_total (state, count) SELECT state, SUM(count) FROM run_count GROUP BY state;
ALTER TABLE task ADD COLUMN unplaced_at INTEGER;
CREATE INDEX task_unplaced ON task (run_id, position) WHERE unplaced_at IS NOT NULL;
ALTER TABLE attempt ADD COLUMN is_returned INTEGER;
ALTER TABLE agent_invitation ADD COLUMN once TEXT;
ALTER TABLE agent_credential ADD COLUMN once TEXT;
CREATE INDEX agent_credential_valid ON agent_credential (granted_name) WHERE revoked_at IS NULL;
