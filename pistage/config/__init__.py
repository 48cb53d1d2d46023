"""The configuration. Flags override environment variables, these override the file, and the file overrides defaults.

Each value knows its origin. The settings of commands (`client`) are read by the standard library alone, so that
commands start fast; those of masters and agents (`services`) are validated by `pistage.validation`.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pistage.config.addresses import DEFAULT_PORT, DEFAULT_SERVER, is_loopback, split_address
    from pistage.config.client import ClientConfig, dev_data_dir
    from pistage.config.layers import Config, load, read_authority, read_token
    from pistage.config.services import AgentConfig, Interpretation, Interpreter, MasterConfig, SingleSignOn, as_written

__all__ = [
    "DEFAULT_PORT",
    "DEFAULT_SERVER",
    "AgentConfig",
    "ClientConfig",
    "Config",
    "Interpretation",
    "Interpreter",
    "MasterConfig",
    "SingleSignOn",
    "as_written",
    "dev_data_dir",
    "is_loopback",
    "load",
    "read_authority",
    "read_token",
    "split_address",
]

_WHERE = {
    "ClientConfig": "client",
    "dev_data_dir": "client",
    "Config": "layers",
    "load": "layers",
    "read_token": "layers",
    "read_authority": "layers",
    "DEFAULT_PORT": "addresses",
    "DEFAULT_SERVER": "addresses",
    "is_loopback": "addresses",
    "split_address": "addresses",
}


def __getattr__(name: str) -> object:
    """Import names of the package on first use, since commands need few of them."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    found = getattr(import_module(f"{__name__}.{_WHERE.get(name, 'services')}"), name)
    globals()[name] = found
    return found
