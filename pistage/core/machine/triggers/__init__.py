"""The part of the state machine that starts runs automatically.

`schedules` and `backfills` handle cron schedules, `webhooks` handles webhook deliveries, and `afters` starts downstream
runs. `owners` checks that a trigger's creator still has the required role. See
docs/internals/decisions/0010-schedules.md and docs/internals/decisions/0012-triggers.md.
"""
