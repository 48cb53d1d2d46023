-- Migrates from schema 10. Each statement must end with a semicolon at the end of a line.
ALTER TABLE task_key ADD COLUMN files_key TEXT NOT NULL DEFAULT '';
ALTER TABLE task_key ADD COLUMN patterns TEXT NOT NULL DEFAULT '[]';
ALTER TABLE task_result ADD COLUMN files_key TEXT NOT NULL DEFAULT '';
CREATE INDEX task_result_by_files ON task_result (files_key) WHERE files_key != '';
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
