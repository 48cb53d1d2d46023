"""The client configuration of CLI commands: the masters' URLs, the token, the project and the local data directory."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Self

from pistage.config.converters import absolute_path, as_list, expand_home
from pistage.errors import Code, PistageError


@dataclass(frozen=True)
class Key:
    """The declaration of one client setting: its type, and its description for `--help` and the manual."""

    description: str
    annotation: object = str


def dev_data_dir(environ: Mapping[str, str]) -> Path:
    """Return the default data directory of `pistage dev`: $XDG_DATA_HOME/pistage, or ~/.local/share/pistage."""
    base = environ.get("XDG_DATA_HOME") or str(Path(environ.get("HOME", "~")).expanduser() / ".local" / "share")
    return Path(base) / "pistage"


class ClientConfig:
    """The settings of commands that connect to a master. The constructor accepts raw strings from any source."""

    __slots__ = ("data_dir", "project", "server", "tls_ca", "token", "token_file")
    model_fields: ClassVar[Mapping[str, Key]] = {
        "server": Key(description="URLs of the masters (default: your local `pistage dev`)"),
        "token": Key(description="a user's token or the cluster token; prefer token_file"),
        "token_file": Key(description="file that contains the token"),
        "project": Key(description="project to work in (default: the token's project, then `default`)"),
        "tls_ca": Key(
            description="CA certificate of the masters: a file, or the output of `pistage cluster authority`"
            " (default: the system's CAs)"
        ),
        "data_dir": Key(description="data directory of `pistage dev` and of runs without a server"),
    }

    def __init__(
        self,
        *,
        server: str | Sequence[str] = (),
        token: str | None = None,
        token_file: str | Path | None = None,
        tls_ca: str = "",
        data_dir: str | Path | None = None,
        project: str | None = None,
    ) -> None:
        if any(isinstance(text, list | dict) for text in (token, tls_ca, project)):
            raise ValueError("expected a single string; put it in quotes")
        self.server = _texts(server)
        self.token = token
        self.token_file = None if token_file is None else expand_home(Path(token_file))
        if project == "":  # Probably an unset variable in a script, which must not silently select another project.
            raise ValueError("expected the name of a project")
        self.project = project
        self.tls_ca = tls_ca
        self.data_dir = dev_data_dir(os.environ) if data_dir is None else absolute_path(Path(data_dir))

    def __repr__(self) -> str:
        return f"ClientConfig(server={self.server}, token_file={self.token_file}, data_dir={self.data_dir})"

    @classmethod
    def resolved(cls, values: Mapping[str, Any], origins: Mapping[str, str]) -> Self:
        """Build the settings from raw values. Raise PistageError `usage` naming any invalid key and its origin."""
        for key, value in values.items():
            try:
                cls(**{key: value})  # validate each key alone, so that an error can name the key
            except (TypeError, ValueError) as error:
                hint = f"{key}: {cls.model_fields[key].description}"
                raise PistageError(Code.USAGE, f"{key} ({origins[key]}): {error}", hint=hint) from None
        has_both = "token" in values and "token_file" in values
        if has_both and _rank(origins["token_file"]) > _rank(origins["token"]):
            values = {**values, "token": None}  # both keys name one credential, so the stronger source wins
        return cls(**values)


def _rank(origin: str) -> int:
    """Return the precedence of an origin such as "environment PISTAGE_TOKEN". The higher number wins."""
    return ("file", "environment", "flag").index(origin.partition(" ")[0])


def _texts(value: object) -> tuple[str, ...]:
    texts = as_list(value)
    if not isinstance(texts, list | tuple) or not all(isinstance(text, str) for text in texts):
        raise ValueError("expected a string or a list of strings")
    return tuple(texts)
