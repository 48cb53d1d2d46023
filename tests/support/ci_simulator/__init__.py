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

Histories with `--deploys` (`deploying_world`) add the real deployer and two agents. For these, `environments` checks:

overlap    a deployment executes from its assignment until its agent has stopped it, and no other does meanwhile
backwards  only a rollback is older than what its environment has, whatever was restored
history    nor is any older than an earlier one since the last rollback, unless a restore has lost that one
approved   a deployment with `approve` executes only after its own approval
gate       no commit stays green after a task behind an approval has failed
live       once all is quiet no run waits, and the last push or rollback that was approved is what is deployed

Histories with `--reuse` (`reusing_world`) add the real decisions on reuse, over stand-ins for blocks, Git's listings
and images (`stores`). Outputs and artifacts are functions of a commit too (`builds`). For these, `results` checks:

fresh     each task gets and leaves what it would in a run without reuse, and each run has that verdict, unless an
          attempt was flaky or somebody had a shell
source    a hit has a result with the same inputs and image that its ref may read, and that nothing has ended
whole     a hit has its artifacts with all their blocks, until somebody removes them or its own time is over
hit       a task with such a result is a hit, unless its run is a retry, scheduled or fresh
late      a decision changes no task that was cancelled or decided since its key was read
parallel  misses keep to `max_parallel`

Histories with `--pipelines` also generate the pipelines; see `generated`.
"""
