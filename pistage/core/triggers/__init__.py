"""The pure logic of webhook triggers: which deliveries start a run, and with which parameters.

`webhooks` validates the settings and applies them to a delivery. It uses `expressions` to select payload values,
`pruning` to shrink large payloads, and `changes` to filter by changed files. `filter_warnings` lints the filters. The
stored settings, including those of `after` triggers, are in `core.trigger_settings`. This file imports nothing, so that
importing one module does not load the pipeline file parser. See docs/internals/decisions/0012-triggers.md.
"""
