"""The master's HTTP layer: the server, its middleware, and outbound requests.

`server` and `mixed_server` accept connections. `authentication` identifies the `caller`, using `credentials` between
masters, and `permissions` authorizes it. `csrf` protects browser sessions, and `client_address` handles proxies. `http`
and `bodies` are helpers for the handlers in `pistage.master.api`. `console` serves the web console, and `outbound`
sends notifications with SSRF protection.

See docs/internals/decisions/0024-access.md and docs/internals/decisions/0018-console.md.
"""
