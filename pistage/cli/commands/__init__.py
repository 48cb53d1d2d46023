"""The CLI commands, with one module per family of related commands.

`pistage.cli.root` maps each command to its module, imports the module on first use, and takes the click command named
`<command>_verb` from it ("verb" in identifiers means a command). The subpackages are `runs`, `triggers`,
`repositories`, `access` and `cluster`. See docs/internals/decisions/0016-cli-startup.md.
"""
