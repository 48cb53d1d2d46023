"""The Raft simulator: deterministic simulation of whole groups, with the real Raft core under injected faults.

A seed defines a world: 1–5 masters, a mix of faults, clients and an administrator who replaces damaged masters. One
seed in ten also runs the real state machine on SQLite with 1–20 agents. All events come from one heap and from random
generators derived from the seed, so a seed is a complete bug report. `python -m tests.support.raft_simulator replay
SEED` reproduces it, `shrink` minimizes it, and `mutants` injects known bugs and reports which seed finds each.

At the end of each world all faults are repaired. The group must then reach a stable leader, a new write, equal states
and the end of all work within a bounded time.

Faults:

- Network: dropped, duplicated, delayed, reordered and much later replayed messages; two-sided, one-way, bridged and
  flapping partitions.
- Processes: pauses; crashes before and after each write and apply, and during a snapshot; power loss, which drops the
  latest state changes and leaves any prefix of a write.
- Storage: slow, full or failing disks; flipped log bits, found at the next start; corrupted states, found by their
  digests.
- Clocks: drift of up to 20%, and wall clock jumps of hours.
- Cluster: members that join, leave and are replaced; masters of two versions; clients that restart; agents that crash
  with or without their journal, pause or lose responses.

Invariants, and where they are checked:

    I1   one leader per term, elected by real votes                   Checker._role, promised
    I2   a leader only appends                                        Checker._persist
    I3   equal index and term imply equal entry and predecessor       Checker._persist
    I4   a leader has every committed entry                           Checker._role
    I5   equal index, equal state; only a damaged one is reported     Checker.applied, fatal; runs
    I6   commits stay; only entries of the current term are counted   Checker._commit, applied
    I7   a committed entry is durable on a majority                   Checker._quorum
    I8   term, vote and commit never go back, even after crashes      Checker.stepped, started, written
    I9   snapshot ≤ applied ≤ commit ≤ last, on disk too              Checker.stepped, starting, written
    I10  no vote or acknowledgement is sent before it is durable      Checker.promised
    I11  one member changes at a time, after a commit in the term     Checker._config, _commit
    I12  an acknowledged request ran exactly once and is not lost     Checker.applied, write_acknowledged
    I13  a read sees every write acknowledged before it started       Checker.read_served
    I14  one live attempt and one success per task; results stay      Records
    I15  no attempt is assigned to, or stays on, a lost agent         Records

I16 (each scheduled time starts one run) is not checked, because this simulator runs no schedules. The clients'
observations also go to a linearizability checker that knows nothing about logs.
"""
