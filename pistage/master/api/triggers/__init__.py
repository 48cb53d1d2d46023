"""API routes for triggers and notifications.

`schedules`, `backfills` and `afters` manage schedules and `after` rules. `setup` creates them from a pipeline file, and
`replacements` describes what that changes. `webhooks` manages webhooks; `webhook_receiver` accepts their deliveries,
using `webhook_delivery` to verify them and `webhook_runs` to create runs. `notices` manages notification channels.

See docs/internals/decisions/0010-schedules.md, docs/internals/decisions/0012-triggers.md and
docs/internals/decisions/0013-notifications.md.
"""
