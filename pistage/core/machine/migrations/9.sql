-- Migrates from schema 8. Each statement must end with a semicolon at the end of a line.
CREATE INDEX artifact_by_bundle ON artifact (bundle);
CREATE TABLE user (
  name TEXT PRIMARY KEY,
  kind TEXT NOT NULL,
  is_operator INTEGER NOT NULL,
  is_operator_by_group INTEGER NOT NULL,
  subject TEXT,
  password TEXT,
  request_key TEXT,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL,
  groups TEXT NOT NULL
);
ALTER TABLE login ADD COLUMN is_invited INTEGER NOT NULL DEFAULT 0;
CREATE UNIQUE INDEX user_by_subject ON user (subject) WHERE subject IS NOT NULL;
ALTER TABLE run ADD COLUMN repository TEXT;
ALTER TABLE run ADD COLUMN debugged TEXT;
ALTER TABLE run ADD COLUMN git_event TEXT;
ALTER TABLE run ADD COLUMN git_file TEXT;
ALTER TABLE run ADD COLUMN git_ref TEXT;
ALTER TABLE run ADD COLUMN git_commit TEXT;
ALTER TABLE run ADD COLUMN pull_request INTEGER;
CREATE INDEX run_by_event ON run (project, git_event, state, id) WHERE git_event IS NOT NULL;
CREATE INDEX run_by_repository ON run (project, repository, git_event, state, id) WHERE repository IS NOT NULL;
CREATE INDEX run_by_ref ON run (project, repository, git_ref, git_event, state, id) WHERE repository IS NOT NULL;
CREATE INDEX run_by_ref_alone ON run (project, git_ref, git_event, state, id) WHERE git_ref IS NOT NULL;
CREATE INDEX run_by_file ON run (project, repository, git_ref, git_file, id) WHERE repository IS NOT NULL;
CREATE INDEX run_by_commit ON run (project, git_commit, git_file, id) WHERE git_commit IS NOT NULL;
CREATE INDEX run_by_pull_request ON run (project, pull_request, repository, id) WHERE pull_request IS NOT NULL;
ALTER TABLE schedule ADD COLUMN repository_id TEXT;
ALTER TABLE schedule ADD COLUMN file TEXT;
CREATE INDEX schedule_by_repository ON schedule (repository_id) WHERE repository_id IS NOT NULL;
CREATE TABLE scheduled_commit (
  repository_id TEXT PRIMARY KEY,
  spec TEXT NOT NULL
);
CREATE TABLE forge (
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL,
  spec TEXT NOT NULL,
  PRIMARY KEY (project, name)
);
CREATE TABLE repository (
  id TEXT PRIMARY KEY,
  project TEXT NOT NULL,
  name TEXT NOT NULL,
  forge TEXT NOT NULL,
  owner TEXT NOT NULL,
  fence INTEGER NOT NULL,
  created_at INTEGER NOT NULL,
  at INTEGER NOT NULL,
  default_branch TEXT NOT NULL,
  has_heads INTEGER NOT NULL,
  problem TEXT NOT NULL,
  spec TEXT NOT NULL
);
CREATE UNIQUE INDEX repository_by_name ON repository (project, name);
CREATE TABLE head (
  repository_id TEXT NOT NULL,
  ref TEXT NOT NULL,
  commit_id TEXT NOT NULL,
  at INTEGER NOT NULL,
  pull_request TEXT,
  files TEXT,
  PRIMARY KEY (repository_id, ref)
) WITHOUT ROWID;
CREATE TABLE repository_event (
  repository_id TEXT NOT NULL,
  number INTEGER NOT NULL,
  at INTEGER NOT NULL,
  cause TEXT NOT NULL,
  ref TEXT NOT NULL,
  commit_id TEXT NOT NULL,
  runs TEXT NOT NULL,
  reason TEXT NOT NULL,
  PRIMARY KEY (repository_id, number)
) WITHOUT ROWID;
CREATE TABLE commit_status (
  repository_id TEXT NOT NULL,
  commit_id TEXT NOT NULL,
  context TEXT NOT NULL,
  run_id TEXT NOT NULL,
  rank INTEGER NOT NULL,
  is_final INTEGER NOT NULL,
  posted TEXT NOT NULL,
  problem TEXT NOT NULL,
  PRIMARY KEY (repository_id, commit_id, context)
) WITHOUT ROWID;
CREATE INDEX commit_status_by_run ON commit_status (run_id);
CREATE INDEX commit_status_failing ON commit_status (repository_id, run_id) WHERE problem != '';
CREATE INDEX commit_status_open ON commit_status (repository_id, run_id) WHERE is_final = 0;
CREATE TABLE former_user (
  name TEXT PRIMARY KEY
) WITHOUT ROWID;
CREATE TABLE member (
  user TEXT NOT NULL,
  project TEXT NOT NULL,
  is_by_group INTEGER NOT NULL,
  role TEXT NOT NULL,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL,
  PRIMARY KEY (user, project, is_by_group)
) WITHOUT ROWID;
ALTER TABLE login_link ADD COLUMN inviter TEXT;
CREATE INDEX member_by_project ON member (project, user);
CREATE TABLE token (
  digest TEXT PRIMARY KEY,
  id TEXT NOT NULL,
  user TEXT NOT NULL,
  project TEXT,
  role TEXT,
  owner TEXT NOT NULL,
  made_at INTEGER NOT NULL,
  ends_at INTEGER NOT NULL,
  used_at INTEGER,
  name TEXT NOT NULL
) WITHOUT ROWID;
CREATE UNIQUE INDEX token_by_id ON token (id);
CREATE INDEX token_by_user ON token (user, id);
CREATE TABLE project (
  name TEXT PRIMARY KEY,
  is_public INTEGER NOT NULL,
  uses_shared_agents INTEGER NOT NULL,
  runs INTEGER,
  cpus_milli INTEGER,
  memory_bytes INTEGER,
  gpus INTEGER,
  stored_bytes INTEGER,
  owner TEXT NOT NULL,
  at INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TABLE audit (
  id INTEGER PRIMARY KEY,
  at INTEGER NOT NULL,
  first_at INTEGER,
  count INTEGER NOT NULL,
  outcome TEXT NOT NULL,
  user TEXT NOT NULL,
  project TEXT NOT NULL,
  action TEXT NOT NULL,
  credential TEXT NOT NULL,
  address TEXT NOT NULL,
  target TEXT NOT NULL,
  details TEXT NOT NULL
);
CREATE INDEX audit_by_time ON audit (at);
CREATE INDEX audit_by_user ON audit (user, at);
CREATE INDEX audit_by_project ON audit (project, at);
CREATE INDEX audit_by_action ON audit (action, at);
CREATE INDEX audit_by_outcome ON audit (outcome, at) WHERE outcome != 'done';
ALTER TABLE run ADD COLUMN stranger TEXT;
ALTER TABLE run ADD COLUMN earlier_owners TEXT;
ALTER TABLE run ADD COLUMN needs_approval INTEGER;
ALTER TABLE run ADD COLUMN repository_id TEXT;
CREATE INDEX run_by_name_and_ref ON run (project, name, git_ref, id) WHERE repository_id IS NOT NULL;
ALTER TABLE delivery ADD COLUMN approval INTEGER;
CREATE TABLE approval (
  run_id TEXT NOT NULL,
  position INTEGER NOT NULL,
  project TEXT NOT NULL,
  task TEXT NOT NULL,
  state TEXT NOT NULL,
  asked_at INTEGER NOT NULL,
  until INTEGER NOT NULL,
  decided_at INTEGER,
  decided_by TEXT,
  approver TEXT,
  comment TEXT NOT NULL,
  message TEXT NOT NULL,
  terms TEXT NOT NULL,
  inputs TEXT NOT NULL,
  PRIMARY KEY (run_id, position)
);
CREATE INDEX approval_waiting ON approval (project, run_id, position) WHERE state = 'waiting';
CREATE INDEX approval_by_end ON approval (until, run_id, position) WHERE state = 'waiting';
CREATE TABLE hold (
  run_id TEXT NOT NULL,
  attempt_id TEXT NOT NULL,
  number INTEGER NOT NULL,
  task TEXT NOT NULL,
  step TEXT NOT NULL,
  held_at INTEGER NOT NULL,
  until INTEGER NOT NULL,
  failure TEXT,
  exit_code INTEGER,
  outcome TEXT,
  decided_by TEXT,
  request_key TEXT,
  ended_at INTEGER,
  step_name TEXT NOT NULL,
  reason TEXT NOT NULL,
  PRIMARY KEY (run_id, attempt_id, number)
);
ALTER TABLE cache RENAME TO former_cache;
CREATE TABLE cache (
  project TEXT NOT NULL,
  pipeline TEXT NOT NULL,
  is_untrusted INTEGER NOT NULL,
  stranger TEXT NOT NULL,
  action TEXT NOT NULL,
  repository_id TEXT NOT NULL,
  git_ref TEXT NOT NULL,
  key TEXT NOT NULL,
  files_hash TEXT NOT NULL,
  run_id TEXT NOT NULL,
  bundle TEXT NOT NULL,
  files INTEGER NOT NULL,
  size INTEGER NOT NULL,
  at INTEGER NOT NULL,
  used_at INTEGER NOT NULL,
  PRIMARY KEY (project, pipeline, is_untrusted, stranger, action, repository_id, git_ref, key, files_hash)
) WITHOUT ROWID;
INSERT INTO cache
SELECT project, pipeline, is_untrusted, '', '', '', '', key, files_hash, run_id, bundle, files, size, at, used_at
FROM former_cache;
DROP TABLE former_cache;
CREATE INDEX cache_by_use ON cache (used_at);
CREATE INDEX cache_by_ref ON cache (repository_id, git_ref);
ALTER TABLE agent_invitation ADD COLUMN token TEXT;
ALTER TABLE agent_invitation ADD COLUMN maker TEXT;
ALTER TABLE agent_invitation ADD COLUMN name TEXT;
ALTER TABLE agent_invitation ADD COLUMN labels TEXT;
ALTER TABLE agent_invitation ADD COLUMN projects TEXT;
CREATE TABLE agent_projects (
  agent_id TEXT PRIMARY KEY,
  projects TEXT NOT NULL
) WITHOUT ROWID;
CREATE TABLE run_count (
  state TEXT NOT NULL,
  queue TEXT NOT NULL,
  project TEXT NOT NULL,
  count INTEGER NOT NULL,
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
INSERT INTO run_count (state, queue, project, count)
SELECT state, IIF(finished_at IS NULL, queue, ''), IIF(finished_at IS NULL, project, ''), COUNT(*) FROM run
GROUP BY 1, 2, 3;
INSERT INTO task_count (state, count) SELECT state, COUNT(*) FROM task GROUP BY state;
CREATE TABLE removed_project (
  name TEXT PRIMARY KEY,
  at INTEGER NOT NULL
) WITHOUT ROWID;
CREATE TABLE project_stored (
  project TEXT PRIMARY KEY,
  stored_bytes INTEGER NOT NULL
) WITHOUT ROWID;
INSERT INTO project_stored (project, stored_bytes)
SELECT project, CAST(MIN(TOTAL(size), 9007199254740992) AS INTEGER) FROM (
  SELECT project, output_bytes AS size FROM run WHERE output_dropped_at IS NULL
  UNION ALL SELECT run.project, artifact.size FROM artifact JOIN run ON run.id = artifact.run_id
  UNION ALL SELECT project, size FROM cache)
GROUP BY project HAVING TOTAL(size) > 0;
ALTER TABLE agent_credential ADD COLUMN granted_from INTEGER;
ALTER TABLE agent_credential ADD COLUMN name TEXT;
ALTER TABLE agent_credential ADD COLUMN granted_name TEXT;
ALTER TABLE agent_credential ADD COLUMN labels TEXT;
CREATE INDEX agent_credential_named ON agent_credential (name);
ALTER TABLE step ADD COLUMN cpu_ms INTEGER;
ALTER TABLE step ADD COLUMN memory_bytes INTEGER;
ALTER TABLE step ADD COLUMN note TEXT;
