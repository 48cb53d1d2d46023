"""The endpoint at which an agent checks for an unconfirmed restore from backup. An empty response means none."""

RESTORE_PATH = "/agent/v1/restore"
