"""The test suite as named jobs, and their runner `scripts/test`.

A test declares what it needs with markers (`needs`), and a job declares what it provides (`jobs`). The pytest plugin
`selection` assigns each test to one job. `runner` collects the tests once, has `providers` install and start what they
need, and runs pytest for each job. `seeds` replaces the seeds of simulators and fuzzers for exploration.
"""
