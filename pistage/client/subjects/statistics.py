"""Client methods for pipeline statistics."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from pistage.client.calls import Calls, quoted

if TYPE_CHECKING:
    from pistage.api_types.common import Page
    from pistage.api_types.statistics import PipelineDetails


class StatisticsCalls(Calls):
    """The `Client` methods that fetch the success rates and durations of pipelines."""

    async def fetch_pipelines(
        self, *, last: int | None = None, limit: int | None = None, cursor: str | None = None
    ) -> Page:
        """Fetch one page of pipelines, each with statistics over its `last` most recent runs."""
        return await self._page("/statistics", {"last": last, "limit": limit, "cursor": cursor})

    async def fetch_statistics(
        self, pipeline: str, *, branch: str | None = None, last: int | None = None
    ) -> PipelineDetails:
        """Fetch the statistics of a pipeline and its tasks, steps and tests.

        Raise PistageError `not_found` if there are no statistics for this pipeline.
        """
        asked = {key: str(value) for key, value in (("branch", branch), ("last", last)) if value is not None}
        return cast("PipelineDetails", await self._get(f"/statistics/{quoted(pipeline)}", asked))
