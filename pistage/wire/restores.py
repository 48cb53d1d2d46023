"""Defines the endpoint at which an agent checks whether a restore of the cluster still awaits confirmation.

After a restore from a backup, a cluster administrator must confirm the restored state. An empty response means that no
confirmation is pending.
"""

RESTORE_PATH = "/agent/v1/restore"
