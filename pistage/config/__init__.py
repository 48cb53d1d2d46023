"""Configuration of the CLI, masters and agents.

`layers` merges the sources and records each value's origin. Flags override environment variables, which override the
file, which overrides the defaults. `client` has the CLI's settings, and uses only the standard library so that commands
start fast. `services` has the settings of masters and agents, validated by `pistage.validation`. `converters` and
`addresses` parse values for both. `saved_tokens` and `local_mounts` store what `pistage login` and `pistage run` record
on this machine.

See docs/reference/configuration.md.
"""
