-- Migrates from schema 12. Each statement must end with a semicolon at the end of a line.
ALTER TABLE user ADD COLUMN demoted_in TEXT NOT NULL DEFAULT '[]';
ALTER TABLE user ADD COLUMN is_own_subject INTEGER NOT NULL DEFAULT 0;
ALTER TABLE repository ADD COLUMN organization_id TEXT NOT NULL DEFAULT '';
ALTER TABLE repository ADD COLUMN pipelines TEXT;
ALTER TABLE linked_account RENAME TO former_linked_account;
CREATE TABLE linked_account (
  user TEXT NOT NULL,
  provider TEXT NOT NULL,
  account_id TEXT NOT NULL,
  login TEXT NOT NULL,
  at INTEGER NOT NULL,
  is_self INTEGER NOT NULL DEFAULT 0,
  PRIMARY KEY (user, provider, account_id, login, is_self)
) WITHOUT ROWID;
INSERT INTO linked_account (user, provider, account_id, login, at)
SELECT user, provider, account_id, login, at FROM former_linked_account;
DROP TABLE former_linked_account;

CREATE INDEX run_of_working_tree ON run (project, owner, id) WHERE git_event = 'local' AND retry_of IS NULL;
