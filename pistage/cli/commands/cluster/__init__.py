"""Verbs that start and maintain a cluster."""
