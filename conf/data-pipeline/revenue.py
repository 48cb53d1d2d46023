# revenue.py
"""Run the Revenue pipeline for one date, and print its total."""

import asyncio
import os
import sys

from pistage.client import Client


async def main(date: str) -> None:
    async with Client([os.environ["PISTAGE_SERVER"]], os.environ["PISTAGE_TOKEN"]) as client:
        run = await client.run_schedule("Revenue", at=date)
        run = await client.wait_for_run(run["id"], timeout_s=3600)
    if run["state"] != "succeeded":
        sys.exit(f"{run['state']}: {run['reason']}")
    total = next(task for task in run["tasks"] if task["name"] == "total")
    print(total["outputs"]["cents"], "cents")


asyncio.run(main(sys.argv[1]))
