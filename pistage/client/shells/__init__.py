"""Shells beside steps: their sockets, and what a program does with one that is open."""
