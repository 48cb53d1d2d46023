"""Tests that the shipped deployment configuration (`conf/deploy` and the manual's examples) is valid.

It includes systemd units, a Compose file, an nginx configuration, and the Prometheus alerts and dashboard with the
metrics that they use.
"""

import json
import re
import shlex
import shutil
import subprocess
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from pistage.agent.health import AGENT_METRICS
from pistage.cli.root import execute, load_command
from pistage.config.addresses import DEFAULT_PORT
from pistage.config.layers import load
from pistage.config.services import AgentConfig, MasterConfig
from pistage.core import limits
from pistage.master.api.cluster.fleet_metrics import FLEET_METRICS
from pistage.master.api.routes import declared_routes
from tests.support.master.fakes import a_master
from tests.support.paths import ROOT
from tests.support.prometheus import promtool

DEPLOY = ROOT / "conf/deploy"
SECTIONS = {"master": MasterConfig, "agent": AgentConfig}


def serve(words: Sequence[str], environ: Mapping[str, str]) -> str:
    """Parse a command line and environment variables as `pistage serve` does, and return the role."""
    verb, *rest = words
    given = load_command(verb).make_context(verb, rest).params
    role = str(given["role"])
    flags = {key: value for key, value in given.items() if key in SECTIONS[role].model_fields}
    variables = {name for name in environ if name.startswith("PISTAGE_")}
    assert variables <= {f"PISTAGE_{key.upper()}" for key in SECTIONS[role].model_fields}
    load(SECTIONS[role], flags=flags, environ=environ)
    return role


@pytest.mark.parametrize("role", list(SECTIONS))
def test_systemd_unit_starts_the_right_role(role: str, tmp_path: Path) -> None:
    text = (DEPLOY / f"pistage-{role}.service").read_text(encoding="utf-8")
    found = re.search(r"^ExecStart=(/usr/local/bin/pistage) (.*)$", text, re.MULTILINE)
    assert found and serve(shlex.split(found[2]), {}) == role
    assert "\nType=notify\n" in text and "\nTimeoutStartSec=infinity\n" in text
    assert f"StateDirectory={SECTIONS[role]().data_dir.relative_to('/var/lib')}\n" in text
    unpacked = re.search(r"^Environment=PISTAGE_UNPACK_DIR=/var/lib/(.+)$", text, re.MULTILINE)
    assert unpacked and f"StateDirectory={unpacked[1]}\n" in text
    if shutil.which("systemd-analyze"):
        unit = tmp_path / f"pistage-{role}.service"
        unit.write_text(text.replace(found[1], "/bin/true"), encoding="utf-8")
        checked = subprocess.run(
            ["systemd-analyze", "verify", "--man=no", unit], capture_output=True, text=True, check=False
        )
        assert unit.name not in checked.stdout + checked.stderr


def test_systemd_command_prints_each_unit_file(capsys: pytest.CaptureFixture[str]) -> None:
    shipped = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["hatch"]["build"]
    files = {"master": "pistage-master.service", "agent": "pistage-agent.service", "oci": "pistage-agent-oci.conf"}
    for unit, file in files.items():
        assert execute(["systemd", unit]) == 0
        assert capsys.readouterr().out == (DEPLOY / file).read_text(encoding="utf-8")
        assert f"conf/deploy/{file}" in shipped["targets"]["wheel"]["force-include"]


def test_compose_file_connects_the_agent_to_the_master() -> None:
    compose = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))
    services = compose["services"]
    assert {name: serve(one["command"], one["environment"]) for name, one in services.items()} == {
        "master": "master",
        "agent": "agent",
    }
    assert services["agent"]["environment"]["PISTAGE_MASTERS"] == services["master"]["environment"]["PISTAGE_ADVERTISE"]
    (build,) = (one["build"] for one in services.values() if "build" in one)  # two builds of the same tag would collide
    assert (DEPLOY / build["context"] / build["dockerfile"]).is_file()
    for service in services.values():
        # Never pull a third party's image with the same name.
        assert (service["image"], service["pull_policy"]) == ("pistage", "never")
        assert {volume.partition(":")[0] for volume in service["volumes"]} <= {
            *compose["volumes"],
            "/var/run/docker.sock",
        }


def test_nginx_config_allows_the_largest_webhook_body() -> None:
    text = (DEPLOY / "nginx.conf").read_text(encoding="utf-8")
    assert f"proxy_pass http://127.0.0.1:{DEFAULT_PORT};" in text
    assert "Host $http_host;" in text  # $host has no port
    largest = re.search(r"client_max_body_size (\d+)m;", text)
    assert largest and int(largest[1]) * limits.MIB > limits.WEBHOOK_BODY_BYTES_MAX


def test_nginx_balancer_allows_the_largest_body_of_any_route() -> None:
    largest = re.search(r"client_max_body_size (\d+)m;", (DEPLOY / "nginx-balancer.conf").read_text(encoding="utf-8"))
    sizes = [limits.WEBHOOK_BODY_BYTES_MAX, *(route.body_bytes_max for route in declared_routes())]
    assert largest and int(largest[1]) * limits.MIB > max(sizes)


def names_in(text: str) -> set[str]:
    return set(re.findall(r"pistage_[a-z_]+", text))


async def test_alerts_and_dashboard_use_only_existing_metrics(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, api.session.get(f"{api.url}/metrics") as answer:
        served = await answer.text()
    names, states = names_in(served) | set(AGENT_METRICS), set(re.findall(r'state="(\w+)"', served))
    rules = yaml.safe_load((DEPLOY / "alerts.yaml").read_text(encoding="utf-8"))
    board = json.loads((DEPLOY / "grafana.json").read_text(encoding="utf-8"))
    asked = " ".join([*expressions(rules), *expressions(board)])
    histograms = re.findall(r"TYPE (\w+) histogram", served)
    assert names_in(asked) <= names | {f"{name}_{part}" for name in histograms for part in ("bucket", "count")}
    assert {state for found in re.findall(r'state=~?"([\w|]+)"', asked) for state in found.split("|")} <= states
    page = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
    assert set(re.findall(r"^\| `(pistage_\w+)` \|", page, re.MULTILINE)) == names


async def test_metrics_have_help_text_and_conventional_suffixes(tmp_path: Path) -> None:
    async with a_master(tmp_path) as api, api.session.get(f"{api.url}/metrics") as answer:
        served = await answer.text()
    kinds = dict(re.findall(r"^# HELP (\w+) \w.*\n# TYPE \1 (counter|gauge)\n\1[ {]", served, re.MULTILINE))
    may_be_empty = FLEET_METRICS.keys() - kinds.keys()
    names = names_in(served) - may_be_empty
    assert kinds == {name: "counter" if name.endswith("_total") else "gauge" for name in names}


@pytest.mark.promtool
def test_alerts_fire_only_for_faults() -> None:
    promtool("check", "rules", DEPLOY / "alerts.yaml")
    promtool("test", "rules", Path(__file__).with_name("alerts_test.yaml"))


@pytest.mark.promtool
def test_disk_trend_alert_fires_days_ahead_and_ignores_churn(tmp_path: Path) -> None:
    free_gb = {  # by hour
        "filling": lambda hour: 100 - 10 * hour / 24,
        "filling with daily cleanups": lambda hour: 110 - 10 * (hour // 24) - hour % 24,
        "filling slowly": lambda hour: 100 - 2 * hour / 24,
        "daily churn": lambda hour: 30 - hour % 24,
        "nightly copy": lambda hour: 100 - hour / 24 - 90 * (hour % 24 == 2),
        "one long copy": lambda hour: 100 - 90 * (90 < hour < 105),
        "enlarged": lambda hour: 100 - 10 * hour / 24 + 500 * (hour > 118),
    }
    series = [
        {
            "series": f'pistage_disk_free_bytes{{instance="{name}"}}',
            "values": " ".join(str(free(hour) * 1e9) for hour in range(121)),
        }
        for name, free in free_gb.items()
    ]
    firing = 'ALERTS{alertname="PistageDiskFullSoon",alertstate="firing"}'
    filling = ["filling", "filling with daily cleanups"]
    checks = [
        {
            "expr": f"group by (instance) ({query})",
            "eval_time": at,
            "exp_samples": [{"labels": f'{{instance="{name}"}}', "value": 1} for name in names],
        }
        for query, at, names in [
            (f"count_over_time({firing}[5d])", "2d", []),
            (f"count_over_time({firing}[5d])", "5d", [*filling, "enlarged"]),
            (firing, "5d", filling),
        ]
    ]
    test = {"interval": "1h", "input_series": series, "promql_expr_test": checks}
    suite = {"rule_files": [str(DEPLOY / "alerts.yaml")], "evaluation_interval": "1h", "tests": [test]}
    (tmp_path / "trend.yaml").write_text(json.dumps(suite), encoding="utf-8")
    promtool("test", "rules", tmp_path / "trend.yaml")


@pytest.mark.promtool
def test_dashboard_queries_are_valid_promql(tmp_path: Path) -> None:
    board = json.loads((DEPLOY / "grafana.json").read_text(encoding="utf-8"))
    rules = [{"record": f"panel:{n}", "expr": query} for n, query in enumerate(expressions(board))]
    (tmp_path / "rules.yaml").write_text(json.dumps({"groups": [{"name": "panels", "rules": rules}]}), encoding="utf-8")
    promtool("check", "rules", tmp_path / "rules.yaml")


def expressions(value: Any) -> Iterator[str]:
    """Yield every query stored under an `expr` key, at any depth."""
    if isinstance(value, dict):
        if isinstance(value.get("expr"), str):
            yield value["expr"]
        yield from (found for item in value.values() for found in expressions(item))
    elif isinstance(value, list):
        yield from (found for item in value for found in expressions(item))
