"""The growth oracle: background loops and read routes must not cost more as a cluster's history grows.

`features` uses every feature on a cluster, and `aging` copies the resulting runs until there are N or 10 N of them.
`measurement` runs two masters and an agent on each history, in virtual time, and requests all `read_routes`. The
`meter` counts SQLite steps and file operations, and `findings` compares the two sizes:

- Starts, elections, new runs, idle minutes, hours and days, and read routes cost the same at both sizes.
- Paced full checks cost at most ten times as much.

Both rules hold before and after history compaction. The oracle replaces the clocks of its process, so it runs as
`python -m tests.support.growth`.
"""
