"""Queries for the export of traces."""
