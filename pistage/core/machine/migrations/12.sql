-- Migrates from schema 11. Each statement must end with a semicolon at the end of a line.
ALTER TABLE environment ADD COLUMN rollback_run TEXT NOT NULL DEFAULT '';
ALTER TABLE environment ADD COLUMN lost_run TEXT NOT NULL DEFAULT '';
ALTER TABLE deployment ADD COLUMN allowed TEXT NOT NULL DEFAULT '';
ALTER TABLE deployment ADD COLUMN is_untested INTEGER NOT NULL DEFAULT 0;
ALTER TABLE task ADD COLUMN volume_loss TEXT;
ALTER TABLE task ADD COLUMN slot TEXT;
CREATE INDEX task_with_slot ON task (run_id, position) WHERE slot IS NOT NULL AND state = 'running';
ALTER TABLE run ADD COLUMN is_parked INTEGER;
ALTER TABLE run ADD COLUMN probe_log_bytes INTEGER;
ALTER TABLE task ADD COLUMN wait_since INTEGER;
ALTER TABLE task ADD COLUMN wait_until INTEGER;
ALTER TABLE task ADD COLUMN wait_due_at INTEGER;
ALTER TABLE task ADD COLUMN wait_schedules TEXT;
ALTER TABLE task ADD COLUMN wait_version INTEGER;
ALTER TABLE task_values ADD COLUMN awaited TEXT;
CREATE INDEX task_leg_waiting ON task (run_id, leg_of) WHERE state = 'pending' AND wait_until IS NOT NULL;
CREATE INDEX task_waiting ON task (wait_due_at, wait_schedules) WHERE wait_due_at IS NOT NULL AND finished_at IS NULL;
ALTER TABLE task ADD COLUMN call_of INTEGER;
ALTER TABLE task ADD COLUMN call_kind TEXT;
CREATE INDEX task_member ON task (run_id, call_of, state, late_state, position) WHERE call_of IS NOT NULL;
CREATE INDEX run_by_deadline ON run (started_at + CAST(1000 * json_extract(plan, '$.run_timeout_s') AS INTEGER))
  WHERE state = 'running' AND cancel_reason IS NULL
  AND IIF(json_valid(plan), json_extract(plan, '$.run_timeout_s'), NULL) NOT NULL;
CREATE INDEX task_split_due ON task (run_id, position) WHERE late_state = 'due' AND state = 'pending'
  AND IIF(json_valid(spec), json_type(spec, '$.split') IS 'object', 0);
CREATE INDEX task_unchanged_due ON task (run_id, position) WHERE late_state = 'due' AND state = 'pending'
  AND COALESCE(IIF(json_valid(spec), json_extract(spec, '$.unchanged_since'), NULL), '') != '';
CREATE INDEX task_called ON task (run_id, name, position) WHERE call_of IS NOT NULL;
ALTER TABLE agent ADD COLUMN drain_phase TEXT;
ALTER TABLE delivery ADD COLUMN pause TEXT;
ALTER TABLE deployment ADD COLUMN url TEXT NOT NULL DEFAULT '';
CREATE TABLE protected_branch (
  repository_id TEXT NOT NULL,
  branch TEXT NOT NULL,
  PRIMARY KEY (repository_id, branch)
) WITHOUT ROWID;

ALTER TABLE head ADD COLUMN layers_removed_at INTEGER;
CREATE INDEX artifact_by_image ON artifact (name) WHERE name GLOB '.image-*';
