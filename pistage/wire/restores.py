"""The endpoint at which an agent checks whether the cluster has a restore from backup that is not confirmed yet.

An empty response means that there is no such restore.
"""

RESTORE_PATH = "/agent/v1/restore"
