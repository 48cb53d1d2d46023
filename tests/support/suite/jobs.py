"""The jobs of the test suite, in the order in which they run."""

from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from typing import Final

from tests.support.suite.needs import NEEDS


@dataclass(frozen=True, kw_only=True)
class Job:
    """A part of the suite that has its own set-up and verdict."""

    name: str
    summary: str
    #: Prefixes of the test IDs that the job takes, if it provides all their needs.
    paths: tuple[str, ...] = ()
    provides: tuple[str, ...] = ()
    #: Checks other than pytest.
    commands: tuple[str, ...] = ()
    #: A nightly job takes only tests with the `nightly` marker.
    is_nightly: bool = False
    #: Tests that wait for other processes leave their CPU to further workers.
    workers_per_cpu: float = 2.5


def job_of(test_id: str, needs: AbstractSet[str], *, is_nightly: bool) -> Job | None:
    """Return the job with the longest matching path among those that provide the needs. The first wins a tie."""
    wanted = {name for name in needs if not NEEDS[name].is_property}
    matches = [
        (len(path), job)
        for job in JOBS.values()
        if (is_nightly or not job.is_nightly) and wanted.issubset(job.provides)
        for path in job.paths
        if test_id.startswith(path)
    ]
    return max(matches, key=lambda match: match[0])[1] if matches else None


def _e2e(*names: str) -> tuple[str, ...]:
    return tuple(f"tests/system/e2e/test_{name}.py" for name in names)


_ANY: Final = ("tests/integration/", "tests/system/")
_SMALL_TOOLS: Final = ("busybox", "curl", "git_lfs", "jq", "openssl", "procps", "ssh")
_HOST: Final = (*_SMALL_TOOLS, "root", "sandbox", "iptables", "node", "registry", "runc")
JOURNEYS: Final = (
    "tests/system/cli/local/test_embedded.py::test_local_run_needs_no_setup",
    "tests/system/cli/local/test_embedded.py::test_failed_run_exits_1",
    "tests/system/cli/local/test_embedded.py::test_dev_demo",
    "tests/system/e2e/test_placement.py::test_a_drain_with_a_deadline",
    *_e2e("artifact_replication"),
)
_SIMULATORS: Final = tuple(f"tests/system/{name}_simulator/" for name in ("access", "ci", "raft", "scheduler"))

_JOBS: Final = (
    Job(
        name="lint",
        summary="ruff, ShellCheck, ESLint, mypy and the site build",
        commands=("scripts/lint",),  # which installs each linter only after the quicker ones have passed
    ),
    Job(
        name="rootless",
        summary="unit, released and integration tests, and end-to-end journeys",
        paths=("tests/unit/", "tests/released/", "tests/integration/", *JOURNEYS),
        provides=_SMALL_TOOLS,
        workers_per_cpu=1.5,
    ),
    Job(
        name="simulators",
        summary="simulators, fuzzers and the growth oracle, with fixed seeds",
        paths=(
            *_SIMULATORS,
            "tests/system/test_simulator_seeds.py",
            "tests/system/core/",
            "tests/system/importers/",
            "tests/system/master/triggers/",
            "tests/system/master/test_growth.py",
        ),
        workers_per_cpu=1,
    ),
    Job(
        name="processes",
        summary="real masters, agents and commands without an engine, and Gitea",
        paths=_ANY,
        provides=(*_HOST, "action_tools", "qemu", "gitea", "promtool"),
    ),
    Job(
        name="containers",
        summary="Docker, `oci` and Podman",
        paths=_ANY,
        provides=(*_HOST, "engine", "podman", "micromamba"),
    ),
    Job(
        name="kubernetes",
        summary="the runtime and the Helm chart on a real cluster",
        paths=_ANY,
        provides=(*_HOST, "engine", "kubernetes", "gitea", "micromamba"),
    ),
    Job(
        name="console",
        summary="the web console in Chromium",
        paths=("tests/system/console/",),
        provides=("browser", "gitea"),
        workers_per_cpu=1.5,
    ),
    Job(
        name="packaging",
        summary="the executable, the wheel, the supervisor and the workflows",
        paths=_ANY,
        provides=("root", "engine", "executable", "package_index", "actionlint", "shellcheck"),
        commands=("scripts/supervisor --check",),
        workers_per_cpu=1,
    ),
    Job(
        name="releases",
        summary="generated pipelines and examples, whose results must equal those of earlier releases",
        paths=("tests/system/releases/",),
        provides=("engine", "package_index"),
    ),
    Job(
        name="upgrades",
        summary="clusters of earlier releases, upgraded while they work",
        paths=("tests/system/upgrade/",),
        provides=(*_HOST, "executable"),
        is_nightly=True,
    ),
    Job(
        name="neighbors",
        summary="real proxies, load balancers, Keycloak, Vault, Prometheus, Wine and other CI systems' parsers",
        paths=_ANY,
        provides=(
            *_HOST,
            *("engine", "gitea", "squid", "nginx", "haproxy", "keycloak", "firefox", "vault", "prometheus", "wine"),
            *("expressions", "github_openapi", "gitlab_ci_local", "yaml_language_server"),
        ),
        is_nightly=True,
    ),
    Job(
        name="toolchains",
        summary="real compilers, package managers, PostgreSQL and Testcontainers in real images",
        paths=_ANY,
        provides=(*_HOST, "engine", "real_images", "testcontainers", "micromamba"),
        is_nightly=True,
    ),
    Job(
        name="debian13",
        summary="current engines, systemd and cgroup v2 on a separate machine",
        paths=_ANY,
        provides=(*_HOST, "engine", "executable", "machine", "compose", "mmdebstrap", "nginx"),
        is_nightly=True,
    ),
    Job(
        name="chaos",
        summary="killed, stopped and partitioned masters, agents and engines",
        paths=(
            *_e2e("agent_loss", "artifact_transfer_faults", "chaos", "engine_killed", "failures", "log_faults"),
            *_e2e("outages", "partition", "recovery"),
            "tests/system/master/test_killed_backups.py",
        ),
        provides=(*_HOST, "engine"),
        is_nightly=True,
    ),
    Job(
        name="mutants",
        summary="known bugs, each of which a simulator or the growth oracle must detect",
        paths=(
            *(f"{folder}test_mutants.py" for folder in _SIMULATORS),
            "tests/system/master/test_growth.py::test_oracle_names_every_mutant",
        ),
        is_nightly=True,
        workers_per_cpu=1,
    ),
)
JOBS: Final = {job.name: job for job in _JOBS}
