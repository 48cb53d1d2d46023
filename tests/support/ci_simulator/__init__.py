"""The CI simulator: seeded histories at a Git provider, with checks of the commit statuses that Pistage posts.

Git, the state machine, its queries, and the leader's polling, mirror, planner and status poster are real. The Raft log
(`leader`), the provider APIs (`forge`) and the agent (`world`) are fakes. Whether a task passes is a function of the
commit's files (`contents`), so the `oracle` knows the correct result without asking Pistage. It checks:

    green    a commit is green only if every applicable task has passed on its contents, without a debug shell
    shown    the same for a ref's state in `repo show` and badges
    final    once the system is idle, every ref has a final status
    twice    nothing runs twice unless a user requests it
    skip     a documentation push to a green branch runs no task with `paths`
    files    no task runs without its input artifact
    trust    a fork's code runs untrusted, even in the merge queue

`--drafts` (`drafting_world`) also edits pull requests, with tasks that drafts skip.

`--deploys` (`deploying_world`) adds the real deployer and two agents. `environments` then checks:

    overlap    no two deployments overlap; one lasts from its assignment until its agent has stopped it
    backwards  only a rollback is older than the environment's current deployment, even after a restore
    history    none is older than an earlier one since the last rollback, unless a restore lost that one
    approved   a deployment with `approve` executes only after its own approval
    gate       no commit stays green after a task behind an approval has failed
    live       once the system is idle, no run waits and the last approved push or rollback is deployed

`--incidents` corrects mistakes in an environment of two repositories, and checks the outcome; see `incidents`.

`--reuse` (`reusing_world`) adds the real reuse decisions, with fakes for blocks, Git listings and images (`stores`).
Outputs and artifacts are also functions of the commit (`builds`). `results` then checks:

    fresh     each task's inputs and products, and each run's result, are the same as without reuse, unless an
              attempt was flaky or had a debug shell
    source    a hit uses a still valid result with the same inputs and image, which its ref may read
    whole     a hit keeps its artifacts and all their blocks until they are removed or its own retention expires
    hit       a task with such a result is a hit, unless its run is a retry, scheduled or fresh
    late      a decision changes no task that was cancelled or decided after its key was read
    parallel  misses respect `max_parallel`

`--pipelines`, `--releases` and `--splits` also generate the pipelines; see `generated`.
"""
