"""Building blocks for declaring the arguments and options of CLI commands.

`options` has the shared options, including those generated from configuration keys. `parsed` and `timestamps` convert
option values, and `command_group` adds aliases and suggestions to groups of subcommands. `leading_options` lets the
connection options stand before the command. See docs/reference/cli.md.
"""
