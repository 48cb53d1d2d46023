"""Prometheus metrics (`/metrics`) of real masters for tasks, agents, repositories and backups, and the database cost of
a scrape.
"""

import asyncio
import shutil
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Any

import pytest
from aiohttp.test_utils import make_mocked_request

from pistage import wire
from pistage.agent.admission import Admission
from pistage.agent.runtimes.process.host import HostRuntime
from pistage.core import commands as c
from pistage.core.commands import versions
from pistage.core.repositories.settings import Repository
from pistage.master import service
from pistage.master.state.checksums import open_read_only
from pistage.master.state.database import StateDatabase
from pistage.master.state.layout import find_states
from pistage.master.state.read_connection import ReadConnection
from pistage.wire.metrics import LABEL_SETS_MAX
from tests.support import nightly
from tests.support.master.backup.clusters import a_build, back_up, context_of, restore
from tests.support.master.costs import without_clocks
from tests.support.master.fakes import HELLO_YAML, Api, a_master, an_agent
from tests.support.master.join_tokens import a_line, connected, join, shown
from tests.support.master.repositories import NOWHERE
from tests.support.master.reuse import a_real_agent
from tests.support.master.three_masters import three_masters
from tests.support.master.users import a_user
from tests.support.prometheus import check_metrics, samples_in
from tests.support.waiting import until

AGE = "pistage_backup_age_seconds"
LEASE_S = 600.0  # the fake agents send no heartbeats
SIZED = HELLO_YAML + "queue: fast\nagent: {zone: a}\nresources: {cpus: 1.5, memory: 1GiB}\n"
OF_SIZED = '{queue="fast",project="default",agent="zone=a"}'


async def text_of(api: Api) -> str:
    status, text = await api.call("GET", "/metrics")
    assert status == 200, text
    return str(text)


async def scraped(api: Api, name: str = "") -> dict[str, float]:
    """Scrape the metrics, and return the series that start with `name`, without that prefix."""
    found = samples_in(await text_of(api))
    return {series.removeprefix(name): value for series, value in found.items() if series.startswith(name)}


async def until_shown(api: Api, name: str, expected: dict[str, float]) -> None:
    async with asyncio.timeout(60):
        while {labels: value for labels, value in (await scraped(api, name)).items() if value} != expected:  # noqa: ASYNC110
            await asyncio.sleep(0.02)


async def test_resource_usage_is_reported_by_queue_project_and_label(tmp_path: Path) -> None:
    async with (
        a_master(tmp_path, lease=LEASE_S) as api,
        an_agent(api, labels={"zone": "a", "os": "linux", "host": "one"}) as (agent, _),
        an_agent(api, labels={"zone": "b", "os": "linux", "host": "two"}) as (other, _),
    ):
        await api.call("PUT", f"/api/v1/agents/{other.id}/projects", json={"projects": ["default"]})
        for _ in range(2):
            await api.submit(SIZED)
            assign = await agent.receive(wire.Assign)
        used = {f"slots{OF_SIZED}": 2, f"cpus{OF_SIZED}": 3, f"memory_bytes{OF_SIZED}": 2 << 30}
        assert await scraped(api, "pistage_used_") == used
        assert await scraped(api, "pistage_offered_cpus") == {'{projects=""}': 8, '{projects="default"}': 8}
        labels = ['{label="os=linux"}', '{label="zone=a"}', '{label="zone=b"}']
        assert await scraped(api, "pistage_label_used_cpus") == dict(zip(labels, (3, 3, 0), strict=True))
        assert await scraped(api, "pistage_label_offered_cpus") == dict(zip(labels, (16, 8, 8), strict=True))

        await agent.finish(assign)
        await api.call("POST", f"/api/v1/agents/{agent.id}/drain")
        assert await scraped(api, "pistage_label_offered_cpus") == dict(zip(labels, (9.5, 1.5, 8), strict=True))


async def test_only_a_faulty_agent_is_counted_as_refusing_work(tmp_path: Path) -> None:
    stopping = Admission()
    stopping.leave()
    async with a_master(tmp_path, lease=LEASE_S) as api, an_agent(api) as (agent, _):
        await until_shown(api, "pistage_agents_up", {'{status="accepting"}': 1})
        for reason, status in ((stopping.refusal, "stopping"), ("its disk is full", "refusing")):
            await agent.send(wire.Leaving(reason=reason))
            await until_shown(api, "pistage_agents_up", {f'{{status="{status}"}}': 1})
        assert await scraped(api, "pistage_offered_slots") == {'{projects=""}': 0}
        assert await scraped(api, "pistage_agents{") == {'state="up"}': 1, 'state="lost"}': 0}
        await api.call("POST", f"/api/v1/agents/{agent.id}/drain")
        await until_shown(api, "pistage_agents_up", {'{status="draining"}': 1})


async def test_starting_agent_is_counted_as_refusing_work_once_its_runtime_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pistage.agent.service._OPENING_S", 0)
    monkeypatch.setattr(HostRuntime, "open", lambda *_: asyncio.Event().wait())
    (tmp_path / "agent" / "workspaces").mkdir(parents=True)
    async with a_master(tmp_path / "m") as api, a_real_agent([api.url], tmp_path):
        await until_shown(api, "pistage_agents_up", {'{status="starting"}': 1})
        monkeypatch.setattr(HostRuntime, "trouble", "its server does not answer")
        await until_shown(api, "pistage_agents_up", {'{status="refusing"}': 1})


async def test_busy_one_task_agent_offers_no_further_slots(tmp_path: Path) -> None:
    agent_id = wire.new_id()
    async with a_master(tmp_path, lease=LEASE_S) as api, shown(api, agent_id) as own:
        await join(api, await a_line(api, is_once=True), agent_id)
        async with connected(own, agent_id) as (agent, _):
            await until_shown(api, "pistage_agents_up", {'{status="accepting"}': 1})
            await api.submit()
            await agent.receive(wire.Assign)
            assert await scraped(api, "pistage_offered_slots") == {'{projects=""}': 1}
            await until_shown(api, "pistage_agents_up", {'{status="spent"}': 1})


@pytest.mark.promtool
async def test_promtool_accepts_metrics_with_hostile_agent_labels(tmp_path: Path) -> None:
    hostile = ['a"} 1\npistage_leading 7', "a\\", "a\\n", "a\n", "a\0\r\u2028", "é💥", "", "(other)", "x" * 1000]
    async with a_master(tmp_path / "m", lease=LEASE_S) as api, AsyncExitStack() as stack:
        await a_build(api, "word")
        await back_up(api, tmp_path / "backups")
        for text in hostile:
            labels = {f"key{n}": text for n in range(30)} | {"zone": "a", text: text}
            await stack.enter_async_context(an_agent(api, labels=labels))
        await api.submit(SIZED)
        await until_shown(api, "pistage_used_slots", {OF_SIZED: 1})
        offered, text = await scraped(api, "pistage_label_offered_slots"), await text_of(api)
    assert (len(offered), offered['{label="zone=a"}']) == (LABEL_SETS_MAX + 1, 8 * len(hostile))
    assert "pistage_task_duration_seconds_bucket" in text
    check_metrics(text)


async def test_metrics_are_not_double_counted_across_an_election(tmp_path: Path) -> None:
    async def everywhere(series: str) -> list[float]:
        index = max(master.context.replica.applied_index for master in masters.up.values())
        for master in masters.up.values():
            await master.context.replica.until_applied(index)
        return [value for url in masters.up for value in (await scraped(Api(masters.session, url), series)).values()]

    async with three_masters(tmp_path, lease=LEASE_S, election_timeout=5.0) as masters:
        leader = await masters.leader()
        for count in (1, 2):
            async with an_agent(leader, labels={"zone": "a"}) as (agent, _):
                await leader.submit(SIZED)
                await agent.accept(assign := await agent.receive(wire.Assign))
                assert await everywhere("pistage_used_slots") == [1]
                assert await everywhere("pistage_offered_slots") == [8]
                await agent.finish(assign)
            for kind in ("wait", "duration"):
                assert await everywhere(f"pistage_task_{kind}_seconds_count{OF_SIZED}") == [1] * count
            if count == 1:
                replica = masters.up[leader.url].context.replica
                await until(lambda: replica.command_version == versions.NEWEST)  # noqa: B023 - awaited at once
                await back_up(leader, tmp_path / "backups")
                await leader.call("POST", "/api/v1/cluster/transfer", json={})
                leader = await masters.leader(other_than=leader.url)
        assert len(await everywhere(AGE)) == 1


async def test_failing_repository_is_reported_with_a_reason(tmp_path: Path) -> None:
    name, labels = "pistage_repositories_failing", '{project="default",repository="shop",reason="%s"}'
    async with a_master(tmp_path) as api:
        await a_user(api, "ada", default="admin")
        assert await scraped(api, name) == {}
        put = c.PutRepository(
            id=wire.new_id(), project="default", owner="ada", name="shop", repository=Repository(url=NOWHERE)
        )
        await context_of(api).replica.propose(put)
        await until_shown(api, name, {labels % "unreadable": 1})
        await api.call("DELETE", "/api/v1/users/ada")
        assert await scraped(api, name) == {labels % "stopped": 1}


async def test_backup_age_is_reset_only_by_a_complete_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with a_master(tmp_path / "m") as api:
        run_id = await a_build(api, "word")
        assert AGE not in await scraped(api)
        await back_up(api, tmp_path / "first")
    shutil.rmtree(tmp_path / "m" / "logs" / run_id)
    async with a_master(tmp_path / "m") as api:
        assert await scraped(api, "pistage_task_") == {}
        later = wire.now_ms() + 3_600_000
        monkeypatch.setattr(context_of(api).replica, "now_ms", lambda: later)
        age = (await scraped(api))[AGE]
        assert 3600 <= age < 7200
        monkeypatch.undo()
        assert (await back_up(api, tmp_path / "second")).unreadable
        monkeypatch.setattr(context_of(api).replica, "now_ms", lambda: later)
        assert (await scraped(api))[AGE] == age


@pytest.mark.parametrize("older", ["this master", "another master"])
async def test_a_backup_works_during_an_upgrade(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, older: str
) -> None:
    monkeypatch.setattr(versions, "NEWEST", 4)
    if older == "this master":
        routes_of = service.routes_of
        monkeypatch.setattr(
            service, "routes_of", lambda context: [one for one in routes_of(context) if "/complete" not in one.path]
        )
    async with a_master(tmp_path / "m") as api:
        await back_up(api, tmp_path / "backups")
        assert AGE not in await scraped(api)
    assert AGE not in caplog.text
    assert restore(tmp_path / "new", tmp_path / "backups").unreadable == []


def copy_runs(data_dir: Path, run_ids: list[str], copies: range) -> None:
    """Copy runs in the state of a stopped master. Each copy has a queue of its own."""
    changes: dict[str, dict[str, Any]] = {
        "run": {"id": "id || n", "queue": "queue || n", "number": "number + 10 * n"},
        "task": {"run_id": "run_id || n", "attempt_id": "attempt_id || n"},
        "attempt": {"run_id": "run_id || n", "id": "id || n"},
    }
    with closing(StateDatabase(find_states(data_dir)[0])) as state, state._db as db:
        db.execute("BEGIN")
        db.execute("CREATE TEMP TABLE copies (n)")
        db.executemany("INSERT INTO copies VALUES (?)", zip(copies))
        for table, changed in changes.items():
            columns = ", ".join(changed.get(row[1], row[1]) for row in db.execute(f"PRAGMA table_info({table})"))
            sql = f"INSERT INTO {table} SELECT {columns} FROM {table}, copies WHERE {next(iter(changed))} = ?"
            db.executemany(sql, zip(run_ids))


async def test_scrape_cost_does_not_grow_with_the_number_of_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    without_clocks(monkeypatch)
    async with a_master(tmp_path) as api:
        run_ids = [await a_build(api, "word"), (await api.submit(SIZED))["id"]]
    steps = []
    for copies in (range(1, 50), range(50, nightly.seeds(1_000, 100_000))):
        copy_runs(tmp_path, run_ids, copies)
        async with a_master(tmp_path) as api:
            runs = await scraped(api, "pistage_runs")
            assert runs['{state="queued"}'] == runs['{state="succeeded"}'] == copies.stop
            steps.append(await steps_of_scrape(api))
    assert steps[0] == steps[1] > 0


async def steps_of_scrape(api: Api) -> int:
    """Return the number of SQLite VM steps that the queries of one scrape take.

    The queries are replayed on a separate connection.
    """
    queries, rows, steps = [], ReadConnection.execute_fetchall, []
    handler = next(one.handler for one in api.master.routes if one.path == "/metrics")
    scraper = asyncio.current_task()

    def noted(connection: ReadConnection, *query: Any) -> Any:
        if asyncio.current_task() is scraper:
            queries.append(query)
        return rows(connection, *query)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ReadConnection, "execute_fetchall", noted)
        await handler(make_mocked_request("GET", "/metrics"))
    with closing(open_read_only(context_of(api).replica.reader.path)) as db:
        db.execute("SELECT 1 FROM meta").fetchall()  # reads the schema
        db.set_progress_handler(lambda: steps.append(1), 1)
        for query in queries:
            db.execute(*query).fetchall()
    return len(steps)


async def test_leader_reports_the_lag_of_each_follower(tmp_path: Path) -> None:
    name = "pistage_follower_lag_entries"
    async with three_masters(tmp_path, election_timeout=5.0) as masters:
        leader = await masters.leader()
        stopped, other = (url for url in masters.urls if url != leader.url)
        await masters.stop(stopped)
        for _ in range(3):
            await leader.submit()
        lags, silences = await scraped(leader, name), await scraped(leader, "pistage_follower_silent_seconds")
        assert lags[f'{{master="{stopped}"}}'] >= 3
        assert lags[f'{{master="{other}"}}'] == 0
        assert silences.keys() == lags.keys()
        assert await scraped(Api(masters.session, other), name) == {}


async def test_age_of_waiting_tasks_excludes_approvals_and_limits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def ages_after(hours: int) -> dict[str, int]:
        with monkeypatch.context() as patch:
            patch.setattr(context_of(api).replica, "now_ms", lambda: wire.now_ms() + hours * 3_600_000)
            found = await scraped(api, 'pistage_demand_wait_seconds{project="default",agent=')
        return {labels.strip('"}'): round(age / 3600) for labels, age in found.items()}

    async with a_master(tmp_path, lease=LEASE_S) as api, an_agent(api, labels={"zone": "b"}) as (agent, _):
        for _ in range(2):
            await api.submit(HELLO_YAML + "concurrency: 1\nagent: {zone: b}\n")
        assign = await agent.receive(wire.Assign)
        await api.submit("name: Gated\nimage: busybox\ntasks: {deploy: {approve: true, run: x}}")
        await api.submit(SIZED)
        await api.submit(SIZED.replace("1.5", "3"))
        assert await ages_after(2) == {"zone=a": 2}
        await api.call("POST", f"/api/v1/agents/{agent.id}/drain")
        await agent.finish(assign)
        assert await ages_after(2) == {"zone=a": 2, "zone=b": 0}
        assert await ages_after(3) == {"zone=a": 3, "zone=b": 1}
