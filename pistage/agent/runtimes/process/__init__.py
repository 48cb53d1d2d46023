"""The `sandbox` and `host` runtimes, whose steps are child processes of the agent.

`sandbox` and `host` extend the base classes in `executor`. `namespaces` builds the sandbox command. `child` runs a
command under the guard of `guarded_child`, and `shell_child` runs debug shells. `scripts`, `interpreters` and
`secret_files` prepare a command's files. `directory_files`, `directory_contents`, `open_directories` and `tree_removal`
access directories that steps can modify, without following their links.

See docs/internals/decisions/0015-step-supervisor.md.
"""
