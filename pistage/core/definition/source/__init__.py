"""Loading and parsing of pipeline files, before any template is rendered.

`loading` reads the source into a tree, `parsing` splits it into tasks and steps, and `library` resolves the actions
that they call. `shell_warnings` checks scripts. `metadata`, `event_matching` and `registry_passwords` inspect or
rewrite a file without planning it.

See docs/reference/pipeline-syntax.md.
"""
