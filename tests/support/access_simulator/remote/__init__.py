"""Histories with remote runs, between the pushes and forks of two repositories in two projects.

The model follows one rule: a remote run is an untrusted run of a user's working tree. It reads the default branch's
caches and results, posts no status, and changes nothing that another run relies on. A retry by another user
shares caches with neither user. Besides `role` and `legitimate`, the invariants are:

    remote-grants   it gets only unbound secrets, logins and actions that allow untrusted runs, and no token
    remote-deploys  it starts no deployment
    remote-layers   it shares no layer cache with another user, repository or trusted run
    remote-cache    its caches serve only that user's remote runs of the repository, and it reads only those and main's
    remote-result   no run reuses its results, and it reuses only those of main for the same files
    remote-effect   it changes no status, cache, result, trigger or other run, and sends no notification
    remote-blocks   an answer about blocks depends only on what the caller has uploaded to that project
    remote-hidden   visitors never see it, and nobody sees it among a repository's branches or in statistics
"""
