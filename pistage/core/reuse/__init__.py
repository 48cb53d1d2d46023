"""Reuse of results: which tasks qualify, and the keys that cover their inputs."""
