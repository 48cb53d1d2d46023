-- From schema 10. Statements end with a semicolon at the end of a line.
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
