"""Asks several masters at once for their view of the cluster, and formats the result for the CLI.

Each master answers with a "report" (`Cluster`): its own figures, such as its disk space, and the list of members as it
knows them. The reports have two uses:

- `fetch_group_status` merges them into one "status", which `columns`, `health_summary` and `outgoing_lines` format.
- `fetch_group`, `find_alive` and `refuse_if_alive` check them before a master joins, or a cluster is restored or
  recovered.
"""

from __future__ import annotations

import functools
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, cast
from urllib.parse import urlsplit

from pistage.cli.arguments import timestamps
from pistage.cli.screen import stdio
from pistage.client import Client
from pistage.client.sockets import SocketNetwork
from pistage.client.workers import SendResult, Workers
from pistage.config.addresses import is_loopback
from pistage.core import limits
from pistage.errors import Code, PistageError

#: The warning for masters without TLS, and the remedy.
UNENCRYPTED_WARNING: Final = "the token, parameters, secrets and logs cross the network unencrypted"
SET_TLS: Final = "set `tls` on the masters (docs/operations/tls.md)"
_PATIENCE_S: Final = 3.0  # timeout per master; a master that misses it is shown as unreachable
_ID_CHARS: Final = 8
_FAILURES_MAX: Final = 10  # lines per outgoing worker
_HARMLESS_CLOCKS: Final = ("in sync", "-")  # results of `clock` that need no warning
_DISK_HEADINGS: Final = {
    "state": "STATE",
    "state_free_pages": "FREE PAGES",
    "raft_log": "RAFT LOG",
    "logs": "LOGS",
    "artifacts_and_caches": "ARTIFACTS+CACHES",
    "mirrors": "MIRRORS",
    "snapshots": "SNAPSHOTS",
    "other": "OTHER",
}
#: One master's report on itself and the cluster. `node` is that master's id, and `leader` the id of its leader, if any.
Cluster = dict[str, Any]
#: A master's report, or the error of the request for it.
_Answer = Cluster | PistageError


# --- fetching the status ----------------------------------------------------------------------------------------------


async def fetch_group_status(client: Client, *, with_disk_usage: bool = False) -> Cluster:
    """Fetch the leader's view of the cluster, and add the figures that each master reports about itself.

    Without a leader, the view of the first master that responds is used.
    """
    first_report = await client.fetch_cluster()
    urls = {master["id"]: master["url"] for master in first_report["masters"] if master.get("url")}
    answers = _fetch_all(client, urls, with_disk_usage=with_disk_usage)
    # If the master that just answered is unreachable at its own URL, the masters are behind a proxy.
    is_behind_proxy = isinstance(answers.get(first_report["node"]), PistageError)
    if is_behind_proxy:  # let that master ask the others
        first_report = await client.fetch_cluster(asks_each=True, with_disk_usage=with_disk_usage)
        answers |= _relayed_reports(first_report)
    return _merged_status(_leader_report(first_report, answers), answers)


def _relayed_reports(report: Cluster) -> dict[str, Cluster]:
    """Return the reports that one master has collected from all masters for `asks_each`, by master id."""
    reports = {}
    for master in report["masters"]:
        if own_report := master.get("own"):
            reports[master["id"]] = own_report | {"node": master["id"]}
    return reports


def _leader_report(first_report: Cluster, answers: Mapping[str, _Answer]) -> Cluster:
    """Return the report of the master that `first_report` names as leader.

    Fall back to `first_report` if there is no leader, or if it did not respond or no longer leads.
    """
    leader = answers.get(first_report["leader"] or "")
    if isinstance(leader, dict) and leader["node"] == leader.get("leader"):
        return leader
    return first_report


def _merged_status(leader_report: Cluster, answers: Mapping[str, _Answer]) -> Cluster:
    """Combine the leader's list of members with each member's own answer. `answers` is keyed by master id."""
    furthest_index = max(map(_applied_index, [leader_report, *answers.values()]))
    masters = [_master_status(member, answers.get(member["id"]), furthest_index) for member in leader_report["masters"]]
    voters = [master for master in masters if master["is_voter"]]
    live_voters = [voter for voter in voters if voter["error"] is None and not voter["is_disk_full"]]
    quorum = len(voters) // 2 + 1

    copied_keys = ("cluster_id", "leader", "leader_url", "term", "version", "restore", "runs_to_compact")
    status = {key: leader_report.get(key) for key in copied_keys}
    if "backup_at" in leader_report:  # a missing key means "not reported", whereas None means "no backup yet"
        status["backup_at"] = leader_report["backup_at"]
    return status | {
        "voters": len(voters),
        "may_fail": len(live_voters) - quorum,  # if it is negative, that many voters must come back
        "masters": masters,
    }


def _master_status(member: Mapping[str, Any], answer: _Answer | None, furthest_index: int) -> dict[str, Any]:
    """Build one master's entry in the status, from the leader's entry `member` and the master's own `answer`.

    `answer` is None if the master has no URL. Lag is measured against the Raft log index `furthest_index`.
    """
    own_report: Mapping[str, Any] = {}
    if isinstance(answer, dict) and answer["node"] == member["id"]:  # another master may have taken over its URL
        own_report = answer
    applied = own_report.get("applied_index", member.get("match_index"))
    return {
        "id": member["id"],
        "url": member.get("url"),
        "role": member["role"],
        "is_voter": member.get("is_voter", True),
        "version": own_report.get("version", member.get("version")),
        "applied_index": applied,
        "lag": None if applied is None else max(0, furthest_index - applied),
        "catching_up": own_report.get("catching_up"),
        "digest": own_report.get("digest"),
        "last_heard_ms": member.get("last_heard_ms"),
        "clock_offset_ms": member.get("clock_offset_ms"),
        "is_open_without_tls": own_report.get("is_open_without_tls"),
        "is_disk_full": own_report.get("is_disk_full"),
        "disk_free_bytes": own_report.get("disk_free_bytes"),
        "disk_usage": own_report.get("disk_usage"),
        "outgoing": own_report.get("outgoing"),
        "error": None if own_report else _why_unreachable(answer),
    }


def _why_unreachable(answer: _Answer | None) -> str:
    match answer:
        case PistageError():
            return answer.message
        case None:
            return "its address is not known"
        case _:
            return f"another master answers there: {answer['node']}"


def _applied_index(answer: _Answer) -> int:
    if not isinstance(answer, dict):
        return 0
    return answer.get("applied_index") or 0


# --- the tables -------------------------------------------------------------------------------------------------------


def columns(masters: Sequence[Mapping[str, Any]]) -> dict[str, stdio.Cell]:
    """Return the columns of the table of masters."""
    id_length = _distinct_prefix_length([master["id"] for master in masters])
    return {
        "MASTER": lambda master: str(master["id"][:id_length]),
        "URL": lambda master: master["url"] or "-",
        "ROLE": lambda master: str(master["role"]),
        "VOTER": lambda master: "yes" if master["is_voter"] else "no",
        "VERSION": lambda master: master["version"] or "-",
        "APPLIED": lambda master: _number(master["applied_index"]),
        "LAG": lambda master: _number(master["lag"]),
        "CONTACT": lambda master: _ago(master["last_heard_ms"]),
        "CLOCK": lambda master: clock(master["clock_offset_ms"]),
        "DISK": _free_space,
        "ANSWERS": lambda master: "yes" if master["error"] is None else f"no: {master['error']}",
    }


def disk_columns(masters: Sequence[Mapping[str, Any]]) -> dict[str, stdio.Cell]:
    """Return the columns of the table that shows what uses each master's disk."""
    used = {heading: functools.partial(_used_space, kind) for kind, heading in _DISK_HEADINGS.items()}
    return {"MASTER": columns(masters)["MASTER"], **used, "DISK": _free_space}


def clock(offset_ms: int | None) -> str:
    """Format the offset of a machine's clock from the cluster's time, such as "in sync" or "5s ahead"."""
    if offset_ms is None:
        return "-"
    if abs(offset_ms) <= limits.CLOCK_OFF_MS:
        return "in sync"
    off = stdio.duration(abs(offset_ms) / 1000)
    return f"{off} {'ahead' if offset_ms > 0 else 'behind'}"


def _distinct_prefix_length(ids: Sequence[str]) -> int:
    """Return how many leading characters are needed to distinguish these ids. Ids are never cut below `_ID_CHARS`."""
    longest = max(map(len, ids), default=0)
    for length in range(_ID_CHARS, longest):
        if len({one[:length] for one in ids}) == len(ids):
            return length
    return longest


def _number(value: int | None) -> str:
    return "-" if value is None else str(value)


def _ago(milliseconds: int | None) -> str:
    return "-" if milliseconds is None else f"{stdio.duration(milliseconds / 1000)} ago"


def _used_space(kind: str, master: Mapping[str, Any]) -> str:
    """Format the space that one kind of data uses, with `~` before an estimate."""
    if not (usage := master["disk_usage"]):  # the master is unreachable, or too old to report it
        return "-"
    return ("~" if kind in usage["estimated"] else "") + stdio.size(usage["used_bytes"][kind])


def _free_space(master: Mapping[str, Any]) -> str:
    if master["is_disk_full"]:
        return "full"
    free = master["disk_free_bytes"]
    return "-" if free is None else f"{stdio.size(free)} free"


# --- the lines below the tables ---------------------------------------------------------------------------------------


def health_summary(status: Mapping[str, Any]) -> str:
    """Summarize the cluster's health in one line, followed by any warnings.

    The line states how many masters can fail without losing the quorum, or how many must come back to restore the
    quorum.
    """
    voters = status["voters"]
    may_fail = status["may_fail"]
    if voters == 1 and may_fail == 0:
        summary = "a single master, without failover"
    elif may_fail >= 0:
        summary = f"{may_fail or 'none'} of {voters} voting masters may fail"
    else:
        summary = f"{-may_fail} of {voters} voting masters must come back before the cluster accepts changes"
    if not status["leader"]:
        summary = f"no leader; {summary}"
    return "; ".join([summary, *_health_warnings(status["masters"])])


def outgoing_lines(status: Mapping[str, Any]) -> Iterator[tuple[str, bool]]:
    """Yield lines about the outgoing workers and the last backup, each with whether it is a warning.

    An outgoing worker is a part of a master that contacts other systems, such as `notifications` or `archive`. It gets
    one line per failing destination, or a single line if nothing fails.
    """
    for worker, failures in sorted(_failures_by_worker(status["masters"]).items()):
        if not failures:
            yield f"{worker}: no failures", False
        yield from ((f"{worker}: failing for {text}", True) for text in failures[:_FAILURES_MAX])
        if (more := len(failures) - _FAILURES_MAX) > 0:
            yield f"{worker}: failing for {more:,} more; `-o json` lists all", True
    if at := status.get("backup_at"):
        yield f"backups: the last complete one ended {timestamps.format_timestamp(at)}", False
    elif "backup_at" in status:
        yield "backups: none is recorded; run `pistage cluster backup`", True


def restore_note(restore: Mapping[str, Any]) -> str:
    """Return a one-line notice about the restrictions on a cluster that was restored from a backup.

    A test restore starts no runs. After a real restore, retention is suspended until `pistage cluster confirm` is run.
    """
    if restore["is_trial"]:
        return f"this is a test restore of the state at {restore['state_at']}: it starts no runs and changes nothing"
    return f"restored from the state at {restore['state_at']}: retention is suspended until `pistage cluster confirm`"


def is_unencrypted(masters: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether any master is reachable over a network without TLS, judging by its URL or its own report."""
    return any(one.get("is_open_without_tls") or _is_plain_and_remote(one.get("url")) for one in masters)


def _health_warnings(masters: Sequence[Any]) -> list[str]:
    unreachable = [_url_or_id(one) for one in masters if one["error"] is not None]
    warnings = [f"no answer from {', '.join(unreachable)}"] if unreachable else []
    warnings += [f"the disk of {_url_or_id(one)} is full" for one in masters if one["is_disk_full"]]
    warnings += [f"{_url_or_id(one)} is {one['catching_up']}" for one in masters if one.get("catching_up")]
    for master in masters:
        offset = clock(master["clock_offset_ms"])
        if offset not in _HARMLESS_CLOCKS:
            warnings.append(f"the clock of {_url_or_id(master)} is {offset} and is ignored: synchronise it by NTP")
    if is_unencrypted(masters):
        warnings.append(f"{UNENCRYPTED_WARNING}: {SET_TLS}")
    return warnings


def _url_or_id(master: Mapping[str, Any]) -> str:
    return str(master["url"] or master["id"])


def _failures_by_worker(masters: Sequence[Any]) -> dict[str, list[str]]:
    """Describe the failing destinations of each outgoing worker on all masters. The list is empty if none fails."""
    failures_by_worker: dict[str, list[str]] = {}
    for master in masters:
        for worker, destinations in (master["outgoing"] or {}).items():
            failures = failures_by_worker.setdefault(worker, [])
            for destination in destinations:
                where = f"in project {destination['project']}" if destination["project"] else f"on {master['url']}"
                failures.append(f"{destination['name']} {where}: {destination['problem']}")
    return failures_by_worker


def _is_plain_and_remote(url: str | None) -> bool:
    parts = urlsplit(url or "")
    return parts.scheme == "http" and not is_loopback(parts.hostname or "")


# --- checks before changing the cluster's membership ------------------------------------------------------------------


async def fetch_group(urls: Sequence[str], token: str | None, authorities: str = "") -> tuple[str, dict[str, str]]:
    """Return the Raft group id of the masters at `urls`, and the URL of each member by its id.

    Raises PistageError if no master responds, with code `conflict` if they belong to different Raft groups.
    """
    answers = _fetch_all_at(urls, token, authorities)
    reports = {url: answer for url, answer in answers.items() if isinstance(answer, dict)}
    if not reports:
        raise _no_peer_error(answers.values(), has_authorities=bool(authorities))
    if len({report["group_id"] for report in reports.values()}) > 1:
        raise PistageError(
            Code.CONFLICT,
            f"the peers belong to different clusters: {', '.join(sorted(reports))}",
            hint="list the masters of one cluster in peers, and join the others one by one",
        )
    # The leader, or else the master with the longest log, has the latest list of members.
    newest = max(reports.values(), key=lambda report: (report["leader"] == report["node"], report["last_index"]))
    return newest["group_id"], {master["id"]: master["url"] or "" for master in newest["masters"]}


def find_alive(urls: Sequence[str], cluster_id: str, token: str | None, authorities: str = "") -> str | None:
    """Return the first URL where a master of this cluster reports a leader, or None."""
    for url, answer in _fetch_all_at(urls, token, authorities).items():
        if isinstance(answer, dict) and answer["cluster_id"] == cluster_id and answer["leader"]:
            return url
    return None


async def refuse_if_alive(
    urls: Sequence[str], group_id: str, end: tuple[int, int], token: str | None, authorities: str = ""
) -> None:
    """Check that it is safe to recover the cluster from this master's data.

    Raises PistageError `conflict` if the cluster still has a leader, or if another master has a newer Raft log. `end`
    is the term and index of this master's last log entry.
    """
    answers = _fetch_all_at(urls, token, authorities)
    for url, answer in answers.items():
        if not isinstance(answer, dict) or answer["group_id"] != group_id:
            continue
        if answer["leader"]:
            raise PistageError(
                Code.CONFLICT,
                f"the cluster is running: {url} has a leader",
                hint="start this master, or bring it back with `pistage cluster join`",
            )
        if (answer["last_term"], answer["last_index"]) > end:
            raise PistageError(
                Code.CONFLICT,
                f"the master at {url} has a longer log: it ends at {answer['last_index']}, this one's at {end[1]}",
                hint="recover that master, then join this one to it",
            )


def _no_peer_error(answers: Iterable[_Answer], *, has_authorities: bool) -> PistageError:
    """Return the error for peers of which none sent a report. A refusal says more than an outage, so it wins."""
    errors = [answer for answer in answers if isinstance(answer, PistageError)]
    for error in errors:
        if error.code is not Code.UNAVAILABLE:
            return error
    hint = "the cluster must be running for a master to join; check peers"
    if has_authorities:
        hint += ", and that all masters have the same cluster_key_file"
    reasons = "; ".join(error.message for error in errors)
    return PistageError(Code.UNAVAILABLE, f"none of the peers responds: {reasons}", hint=hint)


# --- asking several masters at once -----------------------------------------------------------------------------------


def _fetch_all_at(urls: Sequence[str], token: str | None, authorities: str) -> dict[str, _Answer]:
    """Return each master's response or error by URL. `authorities` gives the CA certificates to trust."""
    if not urls:  # a single master has no peers
        return {}
    return _fetch_all(Client(urls, token, network=SocketNetwork(authorities)), {url: url for url in urls})


def _fetch_all(client: Client, urls: Mapping[str, str], *, with_disk_usage: bool = False) -> dict[str, _Answer]:
    """Request the cluster status from all URLs concurrently, and return each master's response or error.

    The result has the same keys as `urls`. A master that does not respond in time keeps its initial timeout error.
    """
    answers: dict[str, _Answer] = dict.fromkeys(urls, PistageError(Code.UNAVAILABLE, "no answer in time"))
    deadline = time.monotonic() + _PATIENCE_S
    fetch = functools.partial(_fetch, with_disk_usage=with_disk_usage)
    with Workers(client) as workers:
        started = [workers.start(functools.partial(fetch, name, url)) for name, url in urls.items()]
        for worker in started:
            # Wait for the workers in turn. Meanwhile, `told_until` yields the (name, answer) pairs that any of the
            # workers passes to `tell` in `_fetch`.
            for result in workers.told_until(worker, timeout_s=deadline - time.monotonic()):
                name, answer = cast("tuple[str, _Answer]", result)
                answers[name] = answer
    return answers


async def _fetch(name: str, url: str, client: Client, tell: SendResult, *, with_disk_usage: bool) -> None:
    try:
        async with client.at(url) as master:
            tell((name, await master.fetch_cluster(with_disk_usage=with_disk_usage)))
    except PistageError as error:
        tell((name, error))
