"""Shared test code: fakes, simulators, fixtures and data. It contains no tests. See README.md in this folder for a
map.
"""
