"""The `open` command, which opens the web console in a browser with a single-use login link."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
lazy import webbrowser

import click

from pistage.cli import references
from pistage.cli.arguments import options
from pistage.cli.connection import call_cluster
from pistage.cli.screen import stdio
from pistage.client import Client
from pistage.client.calls import quoted
from pistage.config.client import ClientConfig
from pistage.config.layers import Config
from pistage.errors import Code, PistageError


@click.command(
    "open",
    help="""Open the web console, or the page of a run, in a browser, and print the URL.

    With the cluster token, the URL is a single-use login link that is valid for ten minutes. Users log in on the page.
    """,
)
@click.argument("what", metavar="[RUN[/TASK]]", required=False)
@click.option(
    "--browser/--no-browser",
    "has_browser",
    default=None,
    help="Start a browser, or only print the URL. Default: start one if there is a display.",
)
@stdio.result_option
@options.client_options
def open_verb(*, what: str | None, has_browser: bool | None, config: Config[ClientConfig], fmt: str = "table") -> None:
    project = config.settings.project
    url = call_cluster(config, lambda client: _make_link(client, what, project), lasting="the console needs a master")
    stdio.print_result({"url": url}, fmt=fmt, text=url)
    if is_unknown_to_browsers(url, config.settings.tls_ca):
        stdio.print_message(
            "the browser may warn about the cluster's own certificate; set `tls_cert` on the masters to use another"
        )
    if has_browser or (has_browser is None and has_display(os.environ, sys.platform)):
        if not webbrowser.open(url):
            stdio.print_message("could not start a browser: open the URL yourself")


async def _make_link(client: Client, what: str | None, project: str | None) -> str:
    path = ""
    if what is not None:
        run, task = await references.find_task(client, what, is_reading=True)
        path = f"/runs/{run['id']}" + (f"?task={quoted(task)}" if task else "")
    if project is not None:
        separator = "&" if "?" in path else "?"
        path = f"{path or '/'}{separator}project={quoted(project)}"
    try:
        return (await client.make_login_link(path))["url"]
    except PistageError as error:
        if error.code != Code.NOT_FOUND:
            raise
        raise PistageError(
            Code.NOT_FOUND, "these masters have no web console", hint="`pistage cluster status` shows their versions"
        ) from None


def is_unknown_to_browsers(url: str, tls_ca: str) -> bool:
    """Return whether a browser may reject the URL's certificate.

    This is the case if the client needs a custom CA (`tls_ca`) to trust the server, since the browser may not have that
    CA.
    """
    return url.startswith("https:") and bool(tls_ca)


def has_display(environ: Mapping[str, str], platform: str) -> bool:
    """Return whether a browser started from this process could show a window to the user."""
    if any(environ.get(name) for name in ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY")):
        return True
    return platform in {"darwin", "win32"} and "SSH_CONNECTION" not in environ
