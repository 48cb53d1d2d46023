"""The endpoint at which an agent asks whether the cluster was restored from a backup and the restore still awaits
confirmation.

An empty response means no.
"""

RESTORE_PATH = "/agent/v1/restore"
