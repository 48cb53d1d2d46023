"""A seeded explorer of the guards: random calls by every role, checked against the threat model after each.

Real: a master in this process with its API, and Git. Stand-ins: GitHub (`forge`) and the agent (`cluster`). Each script
has a number and each value of a secret is unique, so the `oracle` knows from the `truth` whose code got what, without
asking Pistage. An invariant is named after the condition of the `table` that fell, or it is one of these:

role        a call succeeds only for a role that the table names. No answer has a secret, and a visitor's no script
legitimate  work that meets every condition gets its run, its approval, its secrets and its identity

The package `reuse` has histories and invariants of its own, for tasks with `reuse`.
"""
