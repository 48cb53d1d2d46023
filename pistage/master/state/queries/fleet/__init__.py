"""Queries about the fleet as a whole."""
