"""The access simulator: seeded random API calls by every role, each checked against the threat model.

The master, its API and Git are real; GitHub (`forge`) and the agent (`cluster`) are fakes. Every script has a number
and every secret value is unique, so the `oracle` can derive from `ground_truth` which code received what, without
asking Pistage. An invariant is named after the violated condition in `threat_model`, or is one of these:

    role        a call succeeds only for a role in the table. No response has a secret; none to a visitor a script
    legitimate  work that meets every condition gets its run, its approval, its secrets and its identity token
    no-effect   only a deployment that started a step is current, or supersedes another, and only in its environment

`environment_world` concentrates on the rules of environments, and `engine_world` on private engines and layer caches.
The `reuse` package has its own histories and invariants for tasks with `reuse`, and `value_world` for the values that
repositories have of one secret. The `owners` package has those for roles that lapse.
`link_world` has the people behind the accounts that users link themselves, and the `remote` package has remote runs.
"""
