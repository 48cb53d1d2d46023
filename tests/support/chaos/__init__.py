"""Chaos tests: real master and agent processes under faults. Run them with `scripts/chaos`.

They check that acknowledged work is never lost and runs exactly once, and that all masters agree.
"""
