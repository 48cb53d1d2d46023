"""Terminal output of the CLI.

`terminal` strips control sequences from untrusted text, and `stdio` prints tables, JSON and messages. `progress` tracks
a run from its events, and `live`, `plain` and `script` are the three ways to display it. `log_lines` and `log_gaps`
format logs, and `shell_terminal` attaches a debug shell. The other modules each format one subject, such as approvals
or commits. See docs/reference/cli.md.
"""
