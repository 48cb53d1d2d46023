"""Pistage runs pipelines of containers on many machines and never loses track of one."""

from pistage import former

__version__ = "0.5.0"

former.install()
