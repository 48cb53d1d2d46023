"""The browser in which the console is measured: that of the tests."""

from __future__ import annotations

import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from playwright.async_api import Browser


@asynccontextmanager
async def a_browser() -> AsyncIterator[Browser]:
    """The one that `scripts/services/browser` finds; SystemExit with what to do if there is none."""
    from playwright.async_api import async_playwright  # noqa: PLC0415 (few parts need it)

    found = subprocess.run([Path(__file__).parent.parent / "browser"], capture_output=True, text=True, check=False)
    if found.returncode:
        raise SystemExit(found.stderr.strip())
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=found.stdout.strip()) as browser,
    ):
        yield browser
