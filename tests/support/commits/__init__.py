"""A seeded simulator of what becomes of commits: histories at a forge, and the verdicts that Pistage posts on them.

Real: Git and its repositories; the leader's looks, mirror, planner and status poster; the state machine and queries.
Stand-ins: the log (`leader`), the API of each kind of forge (`forge`), and the agent (`world`). Whether a task passes
is a function of a commit's files (`contents`), so the `oracle` knows the truth without asking Pistage. It checks:

green    no commit is green unless every task that applies to it has passed on those contents, without a shell
shown    the same for the state of a head, as `repo show` and badges have it
final    once all is quiet, every head has a final status
twice    nothing runs twice unless somebody asks for that
skip     a push of documentation to a green branch runs no task with `paths`
files    no task runs without the artifact that it begins with
trust    a fork's code runs untrusted, also in the merge queue
"""
