"""The scheduler simulator: the real scheduler and state machine with a fleet of failing agents, in simulated time.

A seed defines a world: masters with one leader, a few to thousands of agents, users who submit, cancel, retry and
drain, and a mix of faults. Consensus is assumed, because `tests.support.raft_simulator` covers it: commands are applied
in one order after a delay, and a deposed leader's pending commands may be lost. The event loop's clock jumps to the
next event, so a seed is a complete bug report. `python -m tests.support.scheduler_simulator --seeds SEED` replays it,
and `--mutant NAME` injects a known bug first.

`Dispatch`, `Losses`, the state queries, `decide`, `Explainer`, `machine`, the agent's `Reports` and the messages are
real. The replica (`cluster`), the `sessions`, the links, and the agent with its journal, lease and engine
(`agents`) are models, each exactly as careful as the real component.

Faults:

- Machines pause, or crash with or without losing their disks; their clocks drift by up to 10%.
- Agents crash while their containers keep running, leave gracefully, return as different machines or never return.
- One or many agents are partitioned in one or both directions; connections break with responses in flight.
- Leaders crash, are partitioned without noticing, hand over, or commit slowly.

Invariants, and where they are checked:

    I14       one live attempt and one success per task; results stay      Checker._check_run, acknowledged
    I15       no attempt is on a lost agent or an old epoch                Checker._assigned, _nothing_lives_on
    room      no agent reserves or runs more than its capacity             Checker._assigned, Ground
    fit       labels, runtimes and co-location are respected               Checker._assigned
    limits    concurrency group and queue limits are respected             Checker._begun, _submitted
    overlap   a task never runs twice at once, unless its plan allows it   Ground
              or an outage exceeds the guarantee
    view      a new leader would build the same view and decide the same   Views
    idle      no placeable task waits, and each reported obstacle is real  Views
    stuck     after recovery every run finishes, if an agent can run it    World._settle
    fairness  equal owners get equal shares                                fairness
    ageing    the wait of a low-priority task is bounded                   fairness

With `--waits`, the pipelines have `wait`, and `waiting_world` adds its own invariants. With `--effects`,
`effects_world` counts how often steps with effects begin, and adds rival retries and restores.

I16 (each scheduled time starts one run) is not checked, because this simulator runs no schedules.
"""
