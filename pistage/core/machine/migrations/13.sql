-- Migrates from schema 12. Each statement must end with a semicolon at the end of a line.
ALTER TABLE user ADD COLUMN is_demoted INTEGER NOT NULL DEFAULT 0;
ALTER TABLE repository ADD COLUMN organization_id TEXT NOT NULL DEFAULT '';
ALTER TABLE repository ADD COLUMN pipelines TEXT;
