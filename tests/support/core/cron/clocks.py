"""Converts between the local times that cron tests write and the UTC milliseconds that the code uses."""

from datetime import datetime, timedelta

from pistage.core.cron import next_after, parse_cron, zone_named


def instant(text: str, zone: str = "UTC") -> int:
    """Convert a local time, or a time with an offset, to UTC milliseconds."""
    when = datetime.fromisoformat(text)
    when = when if when.tzinfo else when.replace(tzinfo=zone_named(zone))
    return round(when.timestamp() * 1000)


def local(at_ms: int, zone: str) -> str:
    """Format an instant as local time, omitting zero seconds and a zero offset."""
    when = datetime.fromtimestamp(at_ms / 1000, zone_named(zone))
    text = when.strftime("%Y-%m-%dT%H:%M:%S" if when.second else "%Y-%m-%dT%H:%M")
    return text if when.utcoffset() == timedelta() else text + when.isoformat()[19:]


def firings(text: str, zone: str, after: str, count: int) -> list[str]:
    """Return the next `count` occurrences after a local time, or fewer if the schedule ends."""
    cron, times = parse_cron(text), []
    due: int | None = instant(after, zone)
    for _ in range(count):
        assert due is not None
        due = next_after(cron, zone_named(zone), due)
        if due is None:
            break
        times.append(local(due, zone))
    return times
