"""The image gateway: how images get into and out of a private engine.

The engine may be on another machine, so everything passes through the streams of the step supervisor. `tunnel` carries
connections from the engine's loopback to the agent. There, `mirror` answers pulls, and `pushes` answers pushes.
`store` copies images from and to the runtime's own store. `attempt` ties these together for one attempt.
`upstream` has the clients through which the mirror reads from registries.

See docs/internals/decisions/0036-private-engine.md.
"""
