"""Repositories whose events start runs: their forges, mirrors and heads, and the statuses of their commits."""
