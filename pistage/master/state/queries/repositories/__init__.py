"""Queries about forges, repositories, their heads and statuses."""
