"""Installs the conda packages of the key `tools` inside a step's container.

`micromamba` obtains the installer, and `installation` runs it. `records` reads what the packages say about themselves,
from which `layout` decides which tools share an environment. `activation` gives a step its tools.
`pistage.agent.attempt.tools` decides when, and caches the files. See docs/internals/decisions/0040-tools.md.
"""
