"""Tests that the modules, functions and classes of every release can still be imported by their released names."""

import importlib
import importlib.util
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
RECORDS = sorted(Path(__file__).parent.glob("names-*.txt"))
#: Names of the first release that have no replacement: parts of rewritten readers and formats, and type aliases.
GONE = {
    "pistage.agent.runtimes.process.parent_of",
    "pistage.agent.runtimes.sandbox.SandboxedProcess",
    "pistage.cli.embedded.Choice",
    "pistage.cli.options.SECTIONS",
    "pistage.config.Section",
    "pistage.core.definition.nodes.TOO_DEEP",
    "pistage.core.definition.nodes.TreeBuilder",
    "pistage.core.definition.repair.Change",
    "pistage.core.definition.repair.brace_of",
    "pistage.core.definition.scripts.SCRIPT",
    "pistage.core.definition.yaml_reader.Brace",
    "pistage.core.definition.yaml_reader.NotYamlError",
    "pistage.core.definition.yaml_reader.events_of",
    "pistage.core.limits.WEBHOOK_BODY_S",
    "pistage.core.machine.queues.delete",
    "pistage.core.machine.queues.put",
    "pistage.core.schedule.explaining.Turn",
    "pistage.master.api.deliveries.payload_of",
    "pistage.master.api.forms.NAMES",
    "pistage.master.heartbeats.Answer",
    "pistage.master.reading.turns.Waiting",
    "pistage.master.reading.walk.Batch",
    "pistage.master.sealed.Part",
    "pistage.master.state.Applied",
    "pistage.master.tenure.Dropped",
}
#: The internal plan caches and a second way to respond to a submission, which only 0.3.0 had.
GONE_WITH_CACHES = {
    "pistage.core.codec.to_plain_without",
    "pistage.core.machine.outcome.WrittenRun",
    "pistage.master.api.views.runs.show_new_run",
    "pistage.master.planning.recent_plans",
    "pistage.wire.packing.end_of_value",
}


@pytest.mark.parametrize("record", RECORDS, ids=lambda path: path.stem)
def test_every_name_of_a_release_is_found(record: Path) -> None:
    missing = set()
    for line in record.read_text(encoding="ascii").splitlines():
        module, *names = line.split()
        if importlib.util.find_spec(module) is None:
            missing.add(module)
            continue
        found = importlib.import_module(module)
        missing |= {f"{module}.{name}" for name in names if not hasattr(found, name)}
    assert missing == {"names-fdf35c0": GONE, "names-a0cac2ee": GONE_WITH_CACHES}.get(record.stem, set())


def test_name_that_never_existed_is_still_an_import_error() -> None:
    for code in ("from pistage.master.store import Nothing", "import pistage.master.nothing", "import pistage.nothing"):
        ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
        assert "Nothing" in ended.stderr or "No module named" in ended.stderr


def test_every_alias_resolves_without_a_cycle() -> None:
    """The records omit names that a module only imported from another module, so this checks the alias table itself."""
    for module, *words in map(str.split, (ROOT / "pistage/former/names.txt").read_text(encoding="ascii").splitlines()):
        found = importlib.import_module(module)
        assert not hasattr(found, "Nothing")
        for name in (word.partition("=")[0] for word in words if "=" in word):
            assert hasattr(found, name), f"{module}.{name}"


@pytest.mark.parametrize(
    "program",
    [
        "from pistage.client.client import Client, Selection",
        "import pistage.client; pistage.client.http1.BrokenError",
        "from pistage.cli.verbs.why import verb; verb.VerbCommand",
        "from pistage.core.schedule import view; assert view.__name__ == 'pistage.core.schedule.view'",
        "from pistage.master.api.openapi.exchanges import Run; assert isinstance(Run, type)",
        "from pistage.master.api.searching import *; SearchRoutes",
        "from pistage.master.api.context import Context; Context.cluster_owner, Context.owner_of, Context.project_of",
    ],
)
def test_former_name_is_importable_in_a_fresh_process(program: str) -> None:
    subprocess.run([sys.executable, "-c", program], check=True)


def test_former_class_is_identical_to_the_current_class() -> None:
    from pistage.master.group.raft_log import RaftLog
    from pistage.master.store import DurableLog  # type: ignore[import-not-found]

    assert DurableLog is RaftLog


def test_star_import_of_a_former_module_works() -> None:
    names: dict[str, object] = {}
    exec("from pistage.master.store import *", names)
    assert "DurableLog" in names


def test_no_submodule_shadows_a_released_name() -> None:
    """A module that became a package must not contain a submodule with the name of one of its released functions."""
    hidden = [
        f"{module}.{name}"
        for record in RECORDS
        for module, *names in map(str.split, record.read_text(encoding="ascii").splitlines())
        if not any(other.startswith(f"{module}.") for other in record.read_text(encoding="ascii").splitlines())
        for name in names
        if (ROOT / module.replace(".", "/") / f"{name}.py").exists()
        or (ROOT / module.replace(".", "/") / name).is_dir()
    ]
    assert hidden == []
