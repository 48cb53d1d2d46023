"""Writes the token, cluster key and configuration files for `pistage cluster init`, with TLS enabled."""

from __future__ import annotations

import base64
import json
import os
import secrets
import ssl
from collections.abc import Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import click

from pistage.cli.screen import stdio
from pistage.config.addresses import DEFAULT_PORT, is_loopback
from pistage.errors import Code, PistageError
from pistage.file_status import exists
lazy from pistage.master.secrets.cluster_key import make_key_file
lazy from pistage.master.tls.certificates import read_authorities

TOKEN_BYTES: Final = 32


def write_configuration(directory: Path, masters: Sequence[str]) -> None:
    """Write the files of a new cluster whose masters have the addresses `masters`.

    Raises PistageError `conflict` if `directory` already contains any of the files.
    """
    addresses = ",".join(masters).split(",")  # each option may name several
    urls = [master_url(one) for one in addresses if one.strip()]
    if not urls or len(set(urls)) < len(urls):
        raise click.UsageError("name each master once, with the address at which others reach it: --master 10.0.0.1")
    directory = directory.absolute()
    directory.mkdir(mode=0o750, parents=True, exist_ok=True)
    files = {f"master-{number}.yaml": _master(directory, url, urls) for number, url in enumerate(urls, 1)}
    known = [name for name in ("token", "cluster-key", "client.yaml", *files) if exists(directory / name)]
    if known:
        raise PistageError(
            Code.CONFLICT, f"{directory} already has {', '.join(known)}", hint="use another directory for a new cluster"
        )
    make_key_file(directory / "cluster-key")
    _write(directory / "token", secrets.token_hex(TOKEN_BYTES) + "\n")
    authority = read_authorities(directory / "cluster-key")
    files["client.yaml"] = _client(directory, urls, authority)
    for name, text in files.items():
        _write(directory / name, text)
    stdio.print_message(f"{directory}: token, cluster-key, {', '.join(files)}")
    stdio.print_message(
        "keep a copy of cluster-key separate from your backups: without it the secrets of the cluster are lost"
    )
    stdio.print_message(f"start each master:   pistage serve --role master --config {directory}/master-1.yaml")
    stdio.print_message(f"check the cluster:   pistage cluster status --config {directory}/client.yaml")
    stdio.print_message(f"add an agent:        pistage agent token --config {directory}/client.yaml")


def master_url(text: str, default_port: int = DEFAULT_PORT) -> str:
    """Build a master's HTTPS URL from a URL, an address or a host name."""
    text = text.strip()
    parts = urlsplit(text if "://" in text else f"//{text}")
    try:
        host = parts.hostname
        port = parts.port or default_port
    except ValueError:
        host = None
    if not host or parts.scheme not in {"", "http", "https"} or parts.path not in {"", "/"}:
        raise click.UsageError(
            f"{text!r} is not a valid master address; expected an address such as 10.0.0.1 or ci.example.org:8470"
        )
    if ":" in host:  # an IPv6 address
        host = f"[{host}]"
    return f"https://{host}:{port}"


def listen_address(url: str) -> str:
    """Return where the master at `url` listens: on all interfaces, unless the URL has a loopback address."""
    address = urlsplit(url)
    host = address.hostname or ""
    if is_loopback(host):
        return address.netloc
    return f"{'[::]' if ':' in host else '0.0.0.0'}:{address.port}"


def as_pem(authorities: str) -> str:
    """Convert a `tls_ca` value to PEM."""
    return "".join(ssl.DER_cert_to_PEM_cert(base64.b64decode(one)) for one in authorities.split())


def _master(directory: Path, url: str, urls: Sequence[str]) -> str:
    address = urlsplit(url)
    neighbours = [one for one in urls if urlsplit(one).hostname == address.hostname]
    # Masters on the same machine need separate data directories.
    place = f"-{urls.index(url) + 1}" if len(neighbours) > 1 else ""
    return (
        f"data_dir: /var/lib/pistage/master{place}\n"
        f"listen: {json.dumps(listen_address(url))}\n"
        f"advertise: {url}\n"
        f"peers: {json.dumps(urls)}\n"
        "tls: on\n"
        f"cluster_key_file: {directory}/cluster-key\n"
        f"token_file: {directory}/token\n"
    )


def _client(directory: Path, urls: Sequence[str], authority: str) -> str:
    return f"server: {json.dumps(urls)}\ntoken_file: {directory}/token\ntls_ca: {authority}\n"


def _write(path: Path, text: str) -> None:
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o640), "w", encoding="utf-8") as file:
        file.write(text)
