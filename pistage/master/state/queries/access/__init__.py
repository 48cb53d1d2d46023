"""Queries for access control and auditing.

The modules cover users and tokens, single sign-on, projects and their strictness, objects that depend on a user's role,
debug shells, and the audit log. See docs/internals/decisions/0024-access.md.
"""
