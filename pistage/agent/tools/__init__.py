"""Installs the conda packages of the key `tools` inside a step's container.

`micromamba` obtains the installer, and `installation` runs it and activates the result for steps.
`pistage.agent.attempt.tools` decides when, and caches the files. See docs/internals/decisions/0040-tools.md.
"""
