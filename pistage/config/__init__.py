"""The configuration. Flags override environment variables, these override the file, and the file overrides defaults.

Each value knows its origin. The settings of commands (`client`) are read by the standard library alone, so that
commands start fast; those of masters and agents (`services`) are validated by `pistage.validation`.
"""
