"""Repositories whose events start runs: their settings, commits, heads and statuses."""
