"""The verbs of forges and repositories."""
