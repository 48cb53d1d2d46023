"""Reads output: finds positions through the index, reads in large steps, and returns pieces, lines or matches."""
