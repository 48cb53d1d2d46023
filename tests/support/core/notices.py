"""A sample run and its notification content."""

from typing import Any

from pistage.core.definition.templates.notice_messages import NoticeContent

RUN: dict[str, Any] = {"id": "r", "name": 'a "b" \\ {{ run }}', "state": "failed", "reason": "line\nbreak", "number": 7}
TOLD = NoticeContent(event="run.ended", run=RUN, tasks=[{"name": "main", "state": "failed", "reason": ""}])
