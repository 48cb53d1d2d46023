"""Recognises what people bring along from other tools, and says what to write instead.

`documents` tells which tool a file is for. `github`, `gitlab` and `crontab` convert files for `pistage import`, and
`lint` reports the remarks of that conversion. For other tools `porting` lists all that a file has to change.
`texts` names what other tools expand in values, also in a definition. Single keys of other tools in a definition
are explained in `pistage.core.definition.document.unknown_keys`.
"""
