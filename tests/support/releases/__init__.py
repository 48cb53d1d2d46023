"""Runs the same pipelines on an earlier release and on this code, and compares their results."""
