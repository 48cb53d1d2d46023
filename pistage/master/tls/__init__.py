"""TLS for the masters.

`authority` derives the cluster's CA from the cluster key. `certificates` uses it to issue and renew each master's
certificate, and loads an optional certificate for browsers. `lifetimes` reads when supplied certificates expire.

See docs/internals/decisions/0021-tls.md.
"""
