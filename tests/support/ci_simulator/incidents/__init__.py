"""Histories of corrections in an environment that two repositories share: fixes, reverts, rollbacks and freezes.

`services` generates the pipelines, whose tests may wait or probe, and whose runs may time out. `leader` serves several
repositories, and `world` plays the people and the agent. The `oracle` checks:

    named     a rollback restores the repository that was named, and refuses if two could be meant
    reverted  a rollback does not choose the current release, or one that a revert or a rollback has undone
    soak      only a person ends a test that has begun, and nothing is deployed to its environment meanwhile
    whole     only a person stops a deployment that has started
    paused    after a rollback, nothing starts until a person allows it

In the end, once people have done what the messages tell them:

    newest    the newest good commit of each repository is deployed, unless a rollback has replaced it
    pending   every posted status is final
    red       a check is red only after a failure, a timeout, a person's cancellation, or with a task left unrun
    green     without approvers, a check is green only if every task but a superseded deployment has passed
"""
