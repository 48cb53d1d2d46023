"""Commands for triggers, which start runs automatically, and for notifications about runs.

There is one module each for `schedules`, `backfills`, `webhooks`, `afters` (downstream pipelines) and `notices`
(notification channels). See docs/internals/decisions/0010-schedules.md, docs/internals/decisions/0012-triggers.md and
docs/internals/decisions/0013-notifications.md.
"""
