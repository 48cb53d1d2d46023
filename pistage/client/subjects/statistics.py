"""Requests for the statistics of pipelines."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from pistage.client.calls import Calls, quoted

if TYPE_CHECKING:
    from pistage.api_types.common import Page
    from pistage.api_types.statistics import PipelineDetails


class StatisticsCalls(Calls):
    """One method for each route."""

    async def fetch_pipelines(
        self, *, last: int | None = None, limit: int | None = None, cursor: str | None = None
    ) -> Page:
        """Fetch one page of the pipelines, each with the figures of its `last` runs."""
        return await self._page("/statistics", {"last": last, "limit": limit, "cursor": cursor})

    async def fetch_statistics(
        self, pipeline: str, *, branch: str | None = None, last: int | None = None
    ) -> PipelineDetails:
        """Fetch the figures of a pipeline with those of its tasks, steps and tests. PistageError `not_found`."""
        asked = {key: str(value) for key, value in (("branch", branch), ("last", last)) if value is not None}
        return cast("PipelineDetails", await self._get(f"/statistics/{quoted(pipeline)}", asked))
