"""Reuse of results on the leader: reads the inputs of due tasks, and decides which of them need not run."""
