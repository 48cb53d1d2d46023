-- Migrates from schema 10. Each statement must end with a semicolon at the end of a line.
ALTER TABLE task_key ADD COLUMN files_key TEXT NOT NULL DEFAULT '';
ALTER TABLE task_key ADD COLUMN patterns TEXT NOT NULL DEFAULT '[]';
ALTER TABLE task_result ADD COLUMN files_key TEXT NOT NULL DEFAULT '';
CREATE INDEX task_result_by_files ON task_result (files_key) WHERE files_key != '';
CREATE TABLE branch_suspension (
  repository_id TEXT NOT NULL,
  branch TEXT NOT NULL,
  former_id TEXT NOT NULL,
  commit_id TEXT NOT NULL,
  reason TEXT NOT NULL,
  trusted_until INTEGER NOT NULL,
  is_named INTEGER NOT NULL,
  at INTEGER NOT NULL,
  renewed_at INTEGER,
  PRIMARY KEY (repository_id, branch, former_id)
) WITHOUT ROWID;
CREATE INDEX unconfirmed_move ON branch_suspension (repository_id, branch, at)
WHERE former_id != '' AND renewed_at IS NULL;
CREATE TABLE last_pass (
  repository_id TEXT NOT NULL,
  ref TEXT NOT NULL,
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  task TEXT NOT NULL,
  key TEXT NOT NULL,
  run_id TEXT NOT NULL,
  commit_id TEXT NOT NULL,
  patterns TEXT NOT NULL,
  PRIMARY KEY (repository_id, ref, project, pipeline, task, key)
);
ALTER TABLE attempt ADD COLUMN images TEXT;
ALTER TABLE attempt ADD COLUMN phases TEXT;
ALTER TABLE task_values ADD COLUMN rerun TEXT;
CREATE TABLE split_timing (
  repository_id TEXT NOT NULL,
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  title TEXT NOT NULL,
  times_ms TEXT NOT NULL,
  at INTEGER NOT NULL,
  PRIMARY KEY (repository_id, project, pipeline, title)
);
CREATE INDEX split_timing_by_age ON split_timing (at);
CREATE TABLE split_partition (
  key TEXT PRIMARY KEY,
  numbers TEXT NOT NULL,
  at INTEGER NOT NULL
);
CREATE INDEX split_partition_by_age ON split_partition (at);
ALTER TABLE schedule ADD COLUMN retimed_at INTEGER NOT NULL DEFAULT 0;
ALTER TABLE time_result ADD COLUMN since INTEGER;
ALTER TABLE time_result ADD COLUMN day TEXT;
ALTER TABLE time_result ADD COLUMN cron TEXT;
ALTER TABLE time_result ADD COLUMN timezone TEXT;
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
ALTER TABLE environment RENAME TO old_environment;
CREATE TABLE environment (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  fence INTEGER NOT NULL,
  is_known INTEGER NOT NULL,
  home_id TEXT,
  rule TEXT NOT NULL,
  scope TEXT NOT NULL DEFAULT '',
  created_index INTEGER NOT NULL DEFAULT 0,
  freeze_reason TEXT NOT NULL DEFAULT '',
  frozen_by TEXT NOT NULL DEFAULT '',
  PRIMARY KEY (project, name, scope)
);
INSERT INTO environment (project, name, fence, is_known, home_id, rule)
SELECT project, name, fence, is_known, home_id, rule FROM old_environment ORDER BY rowid;
DROP TABLE old_environment;
ALTER TABLE deployment ADD COLUMN scope TEXT NOT NULL DEFAULT '';
ALTER TABLE deployment ADD COLUMN contents TEXT NOT NULL DEFAULT '';
ALTER TABLE deployment ADD COLUMN watched_contents TEXT NOT NULL DEFAULT '';
ALTER TABLE deployment ADD COLUMN tests TEXT;
ALTER TABLE deployment ADD COLUMN is_retirement INTEGER NOT NULL DEFAULT 0;
DROP INDEX deployment_by_environment;
DROP INDEX deployment_by_number;
DROP INDEX deployment_by_state;
DROP INDEX deployment_stale;
DROP INDEX deployment_kept;
CREATE INDEX deployment_by_environment ON deployment (project, environment, scope, id);
CREATE INDEX deployment_by_number ON deployment (project, environment, scope, begun);
CREATE INDEX deployment_by_state ON deployment (state, project, environment, scope, begun);
CREATE INDEX deployment_stale ON deployment (project, environment, scope) WHERE is_stale;
CREATE INDEX deployment_kept ON deployment (project, environment, scope) WHERE is_kept;
CREATE INDEX deployment_tested ON deployment (project, environment, scope) WHERE tests IS NOT NULL;
ALTER TABLE run ADD COLUMN known_by TEXT;
ALTER TABLE repository ADD COLUMN known_by TEXT;
ALTER TABLE schedule ADD COLUMN known_by TEXT;
ALTER TABLE after_rule ADD COLUMN known_by TEXT;
ALTER TABLE receiver ADD COLUMN known_by TEXT;
ALTER TABLE approval ADD COLUMN environment_approvers TEXT;
ALTER TABLE run ADD COLUMN task_counts TEXT;
ALTER TABLE run ADD COLUMN postponed_to INTEGER;
CREATE INDEX run_to_compact ON run (COALESCE(postponed_to, finished_at))
  WHERE finished_at IS NOT NULL AND task_counts IS NULL;
CREATE TABLE compacted_run (
  run_id TEXT PRIMARY KEY,
  source_id INTEGER,
  specs_id INTEGER NOT NULL,
  details BLOB NOT NULL
);
CREATE INDEX compacted_run_by_source ON compacted_run (source_id);
CREATE INDEX compacted_run_by_specs ON compacted_run (specs_id);
CREATE TABLE compaction_backlog (count INTEGER NOT NULL);
INSERT INTO compaction_backlog (count)
SELECT COUNT(*) FROM run INDEXED BY run_to_compact WHERE finished_at IS NOT NULL AND task_counts IS NULL;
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
CREATE TABLE definition (
  id INTEGER PRIMARY KEY,
  sha256 BLOB NOT NULL,
  secret_inputs TEXT NOT NULL,
  packed BLOB NOT NULL
);
CREATE UNIQUE INDEX definition_by_digest ON definition (sha256);
DROP INDEX task_reused;
CREATE TABLE kept_task (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  kept_from TEXT NOT NULL,
  kept_position INTEGER,
  finished_at INTEGER,
  PRIMARY KEY (run_id, position)
) WITHOUT ROWID;
CREATE INDEX kept_task_by_origin ON kept_task (kept_from, kept_position, run_id);
INSERT INTO kept_task (run_id, position, kept_from, kept_position, finished_at)
SELECT run_id, position, kept_from, kept_position, finished_at FROM task INDEXED BY task_kept
WHERE kept_from IS NOT NULL;
DROP INDEX task_kept;
CREATE TRIGGER task_kept AFTER UPDATE OF kept_from, finished_at ON task WHEN new.kept_from IS NOT NULL BEGIN
  INSERT OR REPLACE INTO kept_task (run_id, position, kept_from, kept_position, finished_at)
  VALUES (new.run_id, new.position, new.kept_from, new.kept_position, new.finished_at);
END;
ALTER TABLE artifact ADD COLUMN task_name TEXT;
ALTER TABLE task_result ADD COLUMN agent_id TEXT;
ALTER TABLE task_result ADD COLUMN finished_at INTEGER;
UPDATE task_result SET (agent_id, finished_at) = (
  SELECT attempt.agent_id, task.finished_at FROM task LEFT JOIN attempt ON attempt.id = task.attempt_id
  WHERE task.run_id = task_result.run_id AND task.position = task_result.position)
WHERE key != '';
CREATE INDEX cache_by_bundle ON cache (bundle);
DROP INDEX run_with_output;
CREATE INDEX run_with_logs ON run (id) WHERE output_dropped_at IS NULL AND COALESCE(started_at, finished_at) IS NOT NULL;
CREATE INDEX run_by_drop ON run (output_dropped_at, id) WHERE output_dropped_at IS NOT NULL;
CREATE INDEX run_to_drop ON run (project, name, is_untrusted IS NOT NULL, finished_at, id)
  WHERE finished_at IS NOT NULL AND output_dropped_at IS NULL AND is_pinned = 0;
CREATE INDEX run_to_remove ON run (project, name, is_untrusted IS NOT NULL, id)
  WHERE finished_at IS NOT NULL AND is_pinned = 0;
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
INSERT INTO retained_total (project, name, is_untrusted, runs, runs_with_logs, output_bytes)
SELECT project, name, is_untrusted IS NOT NULL, COUNT(*), SUM(output_dropped_at IS NULL),
  TOTAL((output_dropped_at IS NULL) * output_bytes)
FROM run WHERE finished_at IS NOT NULL AND is_pinned = 0 GROUP BY 1, 2, 3;
CREATE INDEX run_by_name_and_state ON run (project, name, state, id);
CREATE INDEX run_by_owner ON run (project, owner, id);
CREATE INDEX run_by_queue ON run (project, queue, id);
CREATE INDEX run_by_starter ON run (project, IIF(json_valid(started_by), json_extract(started_by, '$.kind'), ''), id);
CREATE INDEX run_by_actor ON run (project, CASE
  WHEN IIF(json_valid(started_by), json_extract(started_by, '$.kind'), '') IN ('api', 'retry') THEN owner
  WHEN IIF(json_valid(started_by), json_extract(started_by, '$.kind'), '') = 'repository' AND json_valid(plan)
  THEN '@' || lower(json_extract(plan, '$.git.sender')) END, id);
CREATE INDEX push_by_account ON push (repository_id, json_extract(account, '$.id')) WHERE json_valid(account);
CREATE INDEX run_of_branch_or_tag ON run (project, name, id)
  WHERE repository_id IS NOT NULL AND pull_request IS NULL AND retry_of IS NULL;
CREATE INDEX deployment_by_pipeline ON deployment (project, environment, scope, pipeline);
ALTER TABLE head ADD COLUMN created_at INTEGER;
ALTER TABLE head ADD COLUMN may_have_caches INTEGER NOT NULL DEFAULT 1;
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
ALTER TABLE token ADD COLUMN scope TEXT;
CREATE TABLE failing_notice (
  project TEXT NOT NULL,
  receiver TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  notify INTEGER NOT NULL,
  reason TEXT NOT NULL,
  at INTEGER NOT NULL,
  PRIMARY KEY (project, receiver, pipeline, notify)
) WITHOUT ROWID;
CREATE TABLE pull_comment (
  repository_id TEXT NOT NULL,
  ref TEXT NOT NULL,
  commit_id TEXT NOT NULL,
  pull_request TEXT NOT NULL,
  files TEXT,
  skips TEXT,
  fence INTEGER NOT NULL,
  at INTEGER NOT NULL,
  is_final INTEGER NOT NULL,
  problem TEXT NOT NULL,
  PRIMARY KEY (repository_id, ref)
) WITHOUT ROWID;
CREATE INDEX pull_comment_open ON pull_comment (repository_id, fence) WHERE is_final = 0;
