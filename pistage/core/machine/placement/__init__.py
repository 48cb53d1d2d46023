"""The part of the state machine that constrains where tasks run.

`colocation` finds the agent of co-located tasks, `one_task_agents` tracks ephemeral agents, `returned_attempts`
requeues attempts that an agent gives back, and `images` pins the image digests of a matrix. See
docs/internals/decisions/0007-scheduling.md.
"""
