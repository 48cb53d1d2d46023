"""Applies the commands about repositories."""
