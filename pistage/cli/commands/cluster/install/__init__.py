"""`pistage cluster init --install`, which sets up a master and an agent as systemd services of one machine.

`steps` compares the `machine` with what the `options` ask for, and lists what is missing. It changes nothing until the
whole list is known, so a repeated command completes an interrupted one. `configuration` writes the files, `dev_data`
takes over the data of `pistage dev`, and `first_use` prepares the running cluster. See docs/start/team-cluster.md.
"""
