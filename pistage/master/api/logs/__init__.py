"""API routes that read, follow and search step logs, as bytes, text, JSON Lines or server-sent events.

`routes` serves one run, and `search` searches many. `request` parses the options. `response` reads the logs, using
`live_run` for the run's status, and encodes them with `formats` and `encoding`. `streaming` sends the result with
back-pressure. Clients that follow a run use `event_stream`, and share work through `event_cache`.

See docs/internals/decisions/0009-log-format.md.
"""
