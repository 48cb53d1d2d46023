"""Runs two masters and an agent on histories of two sizes, and counts their work in each phase of a cluster's life."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
from yarl import URL

from pistage.background import running
from pistage.config.services import MasterConfig
from pistage.master.service import Master
from pistage.master.state.full_checks import FullCheck
from tests.support.growth.aging import age
from tests.support.growth.compacted_answers import compaction_backlog
from tests.support.growth.features import REPOSITORY, surroundings, use_every_feature
from tests.support.growth.findings import COPIES, FULL_CHECKS, findings
from tests.support.growth.meter import Meter
from tests.support.growth.read_routes import ReadRequest, read_requests, read_routes
from tests.support.master.fakes import TOKEN, Api
from tests.support.master.files.bundles import a_run_with, store_bundle
from tests.support.master.reuse import a_real_agent
from tests.support.ports import free_ports
from tests.support.virtual_time import CLOCK

_HOUR_S, _DAY_S = 3_600, 86_400
_NEVER_S = 3_650 * _DAY_S
_FULL_CHECK_INTERVAL_S = 20 * _DAY_S  # longer than all other phases together
_RARE_S = _DAY_S  # a full check with a shorter interval counts as routine work
_SETTLE_S = 12  # the time that loops get after each event
_PAGE_SIZE = 5  # small enough that the smaller history fills the page
# The runs for the routes about one run: one that reuses, skips and deploys, a retry, and an approved one.
_DETAILED_RUNS = {(f"{REPOSITORY}/CI", 2), ("Flaky", 2), ("Approved", 1)}
_IDLE_PHASES = {"idle minutes": 61, "idle hours": _HOUR_S + 1, "idle days": _DAY_S + _HOUR_S}


async def measure(directory: Path) -> tuple[list[str], set[str]]:
    """Return the findings, and the names of all loops that ran."""
    live, original = directory / "live", directory / "original"
    meter = Meter(live)
    meter.install()
    _postpone_full_checks()
    async with (
        surroundings(live) as around,
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {TOKEN}"}) as http,
    ):
        cluster = _Cluster(live, http, around.settings)
        async with cluster.running(compact_after=_NEVER_S) as api:
            with CLOCK.flowing():
                await use_every_feature(api, around, live)
            await _catch_up()
            requests = await read_requests(api, page_size=_PAGE_SIZE, only=_DETAILED_RUNS)
            requests = [request for request in requests if not _is_open_ended(request)]
        stored = [live / "archive", live / "agent", *cluster.directories]
        for path in stored:
            shutil.copytree(path, original / path.name, symlinks=True)
        costs, began_ns = [], CLOCK.elapsed_ns
        for copies in COPIES:
            CLOCK.elapsed_ns = began_ns
            for path in stored:
                shutil.rmtree(path)
                shutil.copytree(original / path.name, path, symlinks=True)
            for path in cluster.directories:
                age(path, copies)
            for history, compact_after in (("before compaction", _NEVER_S), ("after compaction", _HOUR_S)):
                await _adopt_history(cluster, compact_after)
                await _live_through_phases(cluster, meter, requests, history, compact_after)
            costs.append(meter.take_costs())
    return findings(*costs, meter.owners), meter.loops


class _Cluster:
    """Two masters, which keep their addresses and directories across restarts."""

    def __init__(self, directory: Path, http: aiohttp.ClientSession, settings: dict[str, Any]) -> None:
        self.directory, self._http, self._settings = directory, http, settings
        self.urls = [f"http://127.0.0.1:{port}" for port in free_ports(2)]
        self.directories = [directory / "first", directory / "second"]
        self._masters: dict[str, Master] = {}

    @asynccontextmanager
    async def running(self, **settings: Any) -> AsyncIterator[Api]:
        """Start the masters, and yield a client of the leader."""
        stop = asyncio.Event()
        async with running(
            *(self._serve(*one, settings, stop) for one in zip(self.urls, self.directories, strict=True))
        ):
            yield await self.leader()
            stop.set()
            while self._masters:  # noqa: ASYNC110 - virtual time
                await asyncio.sleep(1)

    async def leader(self, *, other_than: str = "") -> Api:
        """Wait until both masters serve and one leads, and return a client of that one."""
        async with asyncio.timeout(_HOUR_S):
            while True:
                for url, master in self._masters.items():
                    if master.context.replica.is_leading and url != other_than and len(self._masters) == len(self.urls):
                        api = Api(self._http, url)
                        api.master = master
                        await asyncio.sleep(_SETTLE_S)
                        return api
                await asyncio.sleep(1)

    async def elect_other(self, api: Api) -> Api:
        """Transfer leadership from the master of `api` to the other one, and return a client of that one."""
        replica = api.master.context.replica
        (other,) = set(replica.membership.members) - {replica.node_id}
        status, answer = await api.call("POST", "/api/v1/cluster/transfer", json={"master": other})
        assert status == 200, answer
        return await self.leader(other_than=api.url)

    async def _serve(self, url: str, data_dir: Path, settings: dict[str, Any], stop: asyncio.Event) -> None:
        own = {"data_dir": data_dir, "listen": url.removeprefix("http://"), "peers": tuple(self.urls)}
        config = MasterConfig(**own, **self._settings, **settings, disk_free_min=0, election_timeout=16.0)
        async with Master(config, token=TOKEN) as master:
            self._masters[url] = master
            await stop.wait()
        del self._masters[url]


async def _adopt_history(cluster: _Cluster, compact_after: float) -> None:
    """Run the masters, without counting, until they have done all that they do once for each run."""
    async with cluster.running(compact_after=compact_after) as first:
        await _catch_up()
        second = await cluster.elect_other(first)  # each master has its own schedule for the leader's checks
        # The copied checkouts have expired, and their blocks are deleted only after the grace period of uploads.
        await _skip(_HOUR_S, MasterConfig().upload_grace, _HOUR_S)
        assert (await compaction_backlog(second) == 0) == (compact_after != _NEVER_S)


async def _live_through_phases(
    cluster: _Cluster, meter: Meter, requests: list[ReadRequest], history: str, compact_after: float
) -> None:
    with meter.phase(f"start, {history}"):
        async with cluster.running(compact_after=compact_after) as first:
            with meter.phase(f"election, {history}"):
                api = await cluster.elect_other(first)
            with meter.phase(f"new run, {history}"):
                await a_run_with(api, {"new": await store_bundle(api, {"file": history.encode()})})
                await asyncio.sleep(_SETTLE_S)
            async with a_real_agent(cluster.urls, cluster.directory, disk_free_min=1):
                await asyncio.sleep(_SETTLE_S)
                await _request_all(api, meter, requests, history)
                for name, seconds in _IDLE_PHASES.items():
                    with meter.phase(f"{name}, {history}"):
                        await _skip(seconds, seconds)
                with meter.phase(f"{FULL_CHECKS}, {history}"):
                    await _skip(_FULL_CHECK_INTERVAL_S)


async def _request_all(api: Api, meter: Meter, requests: list[ReadRequest], history: str) -> None:
    answered = set()
    for request in requests:
        with meter.phase(f"request, {history}", route=f"{request.method} {request.url}"):
            status, body = await request.send(api)
        assert status < 500, (request, body)
        if status < 300:
            answered.add(request.template)
    unanswered = {route.template for route in read_routes()} - answered
    assert not unanswered, f"no request succeeded for {unanswered}: use their feature in features.py"


def _is_open_ended(request: ReadRequest) -> bool:
    """Return whether this is a filtered search of all logs, which reads on until its page is full or time is up."""
    filters = URL(request.url).query.keys() - {"grep", "regex", "ignore_case", "limit", "project"}
    return request.template == "/api/v1/logs" and bool(filters)


async def _catch_up() -> None:
    """Let the masters finish what they do once for each run, such as compacting and archiving its logs."""
    await _skip(_HOUR_S, _HOUR_S, _HOUR_S)


async def _skip(*periods_s: float) -> None:
    for seconds in periods_s:
        CLOCK.jump(seconds)
        await asyncio.sleep(_SETTLE_S)


def _postpone_full_checks() -> None:
    """Give all rare full checks the same interval, so that they become due in a phase of their own."""
    initialize = FullCheck.__init__

    def postponed(check: FullCheck, *arguments: Any, interval_s: float, **options: Any) -> None:
        interval_s = _FULL_CHECK_INTERVAL_S if interval_s >= _RARE_S else interval_s
        initialize(check, *arguments, interval_s=interval_s, **options)

    FullCheck.__init__ = postponed
