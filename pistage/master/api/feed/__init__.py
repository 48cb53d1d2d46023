"""The change feed, which streams cluster changes as server-sent events to any number of open console pages.

`cluster_feed` records the changes of applied Raft commands in the buffer `recent_changes`. `encoding` converts each
change to an event once for all listeners, and `routes` sends the events to clients.

See docs/internals/decisions/0018-console.md.
"""
