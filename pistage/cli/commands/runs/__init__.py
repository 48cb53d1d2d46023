"""Verbs that start, show and control runs, and read what they leave."""
