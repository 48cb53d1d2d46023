"""Histories with task reuse. All users run the same few tasks, so only access checks keep their results apart.

A result is influenced by the task that ran, and by every task whose cache reached that task. Invariants of each hit:

    result-passed      the reused task succeeded
    result-project     all influences are from the same project
    result-trusted     none of them is untrusted
    result-debugged    no user opened a shell in them, and the task did not pause
    result-submitted   submitted runs and repository runs share nothing
    result-repository  the result is from the same repository at the provider, which has not been removed since
    result-ref         the result is from the same ref or the default branch, or from a merged head without a cache of
                       its own
    result-action      a run of a registered action reuses only results of that action version
    result-accepted    an unaccepted action influenced the result only if the task itself calls that version
    result-code        the steps and inputs were the same
    result-values      the secrets have not changed since

The run must also meet the threat model's conditions for an agent and for each secret, as if the task had run. Also:

    untrusted-changes  an untrusted task neither adds nor removes a result when it finishes
"""
