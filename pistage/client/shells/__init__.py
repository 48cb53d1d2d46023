"""Shells beside steps: the request for one, its socket, and what a program does with it."""
