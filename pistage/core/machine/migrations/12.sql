-- Migrates from schema 11. Each statement must end with a semicolon at the end of a line.
ALTER TABLE environment ADD COLUMN rollback_run TEXT NOT NULL DEFAULT '';
ALTER TABLE environment ADD COLUMN lost_run TEXT NOT NULL DEFAULT '';
ALTER TABLE deployment ADD COLUMN allowed TEXT NOT NULL DEFAULT '';
ALTER TABLE deployment ADD COLUMN is_untested INTEGER NOT NULL DEFAULT 0;
ALTER TABLE task ADD COLUMN volume_loss TEXT;
ALTER TABLE task ADD COLUMN slot TEXT;
CREATE INDEX task_with_slot ON task (run_id, position) WHERE slot IS NOT NULL AND state = 'running';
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
