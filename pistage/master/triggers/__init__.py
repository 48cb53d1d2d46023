"""Triggers that start runs, and notifications that report their results.

On the leader, `schedules` starts cron runs, with back-pressure from `backlog`; `backfills` runs past dates; and
`afters` starts downstream runs. `approval_timeouts` expires approvals, `waits` advances tasks with `wait`, and
`notifier` delivers notifications. On every master, `webhook_inbox` stores webhook deliveries while there is no leader.
`awaited_times` finds the runs that a wait needs, and `accepted_runs` checks whether they were replaced afterwards.

See docs/internals/decisions/0010-schedules.md, docs/internals/decisions/0012-triggers.md and
docs/internals/decisions/0013-notifications.md.
"""
