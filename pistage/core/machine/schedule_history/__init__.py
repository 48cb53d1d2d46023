"""The history of schedules: results, backfills and removed schedules. Both `runs` and `triggers` write it."""
