"""Histories in which tasks have `reuse`: everybody runs the same few tasks, so that only the guards keep results apart.

A result is shaped by the task that ran, and by every task whose cache reached that one. For each hit:

result-passed      the task that is reused has succeeded
result-project     all that shaped it is of the same project
result-trusted     none of it is untrusted
result-debugged    nobody had a shell in it, and the task did not pause
result-submitted   submitted runs and runs of a repository share nothing
result-repository  it is of the same repository at the forge, which was not removed since
result-ref         it is of the same ref or of the default branch
result-action      a run of a registered action gets only what runs of that version made
result-accepted    an action that no admin has accepted shaped it only if the task calls that version itself
result-code        it had the same steps and inputs
result-values      its secrets have not changed since

The run must also meet the conditions of the table for an agent and for each secret, as if the task had run.

untrusted-changes  the end of an untrusted task neither adds a result nor removes one
"""
