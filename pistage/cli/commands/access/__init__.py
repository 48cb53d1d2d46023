"""Verbs for who may do what."""
