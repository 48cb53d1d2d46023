"""Verbs of what starts runs by itself, and of who is told when they end."""
