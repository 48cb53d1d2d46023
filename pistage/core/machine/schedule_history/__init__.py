"""The history of schedules, written by both the `runs` and the `triggers` package.

`schedule_results` stores the result of each occurrence, including the downstream runs that `schedule_followers` tracks.
`backfill_rows` stores backfills, and `removed_schedules` preserves history across a rename or removal.
`waiting_tasks` wakes the tasks that wait for these results. See docs/internals/decisions/0010-schedules.md.
"""
