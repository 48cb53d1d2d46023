"""The parts of the rolling upgrade in tests/system/upgrade.

`releases` installs earlier versions, and `team` runs the cluster. `caches`, `deployments`, `results` and `reuse` have
the checks of one subject for each stage. They share the cluster, but no repository or pipeline.
"""
