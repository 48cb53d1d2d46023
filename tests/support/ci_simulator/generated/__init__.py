"""Histories with `--pipelines`, in which the seed also generates the pipelines and edits them.

`generator` creates the `models` of a repository's pipeline and of one that follows it by `after`. The `agent` executes
what Pistage assigns, and `reference` interprets the same models from scratch; both run the commands in `program`.
`key_coverage` requires that each key of a pipeline file is generated together with each other key. `checks` verifies:

green        a commit is green only if a fresh run passes; `shown`, `final`, `twice` and `trust` apply too
inputs       each step gets the command, variables, date, files and artifacts that it gets in the reference
results      each job and each run ends as in the reference, with the same outputs and artifacts
skip         `paths` skips a job only if it has passed with the inputs that a fresh run would give it
files        no skip takes an artifact away from a job that runs
hit          a reused result has the same inputs and image, and comes from a trusted run on the same ref or on main
failure      no result is reused after a failed attempt or step of its job with the same files
cache        a restored cache has the right key, and comes from the same ref or from main
concurrency  runs or tasks of one concurrency group do not overlap, and a matrix respects `max_parallel`
deployed     after a successful push to main, each environment has what a fresh run would deploy
live         every run ends, and a new commit on main is deployed unless its release was rolled back

`releases` checks the deployments. `--releases` (`releasing_world`) concentrates on them: each pipeline deploys, tests
and promotes, users freeze environments, and attempts fail before their first step.

tested       a test passes only against its own deployment, and no promotion relies on a test of another release
rollback     a rollback goes to a different release that was not rolled back, and deploys what that release had
stays        a rolled-back release returns only if a person asks for it
frozen       only a rollback starts in a frozen environment, or a deployment that already had the lock
unstarted    a deployment that has started no step is not in the history, and supersedes no other
whole        `cancel-old` stops no deployment that has started a step

`--previews` (`previewing_world`) adds tasks that deploy and retire the preview of a pull request. Pull requests are
closed, merged and reopened, share their branches, and come from forks with the same branch names.

closed       each close that Pistage has seen starts one run, with the commit of main and the right `is_merged`
removed      no run that is older than a retirement deploys after it
in use       no retirement follows a newer deployment, or starts for a fork or while its branch has an open pull request
retired      an environment is shown as retired if, and only if, a retirement was the last to change it and succeeded

`--calls` (`calling_world`) moves the tasks into a called file, and expects the same results.

`--splits` (`splitting_world`) adds `split` and test files, which are added, renamed and removed. Tests are flaky, their
runner crashes or stops early, reports are truncated, and attempts are lost.

share        the jobs of a run have every file exactly once, also if some are reused or kept, and in every attempt
unsplit      a task passes only if each of its files has passed, so only if an unsplit run does
report       the complete reports of a task that has passed count the tests of an unsplit run, and name the flaky ones
"""
