"""Compatibility tests against records of the data and interfaces of each release, and the scripts that make the
records.
"""
