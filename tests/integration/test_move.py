"""Tests of `scripts/move`, the developer tool that moves a Python module and leaves an alias under its former name.

They run it on a small Git checkout, and check that both names can be imported.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import pistage

ROOT = Path(pistage.__file__).parent.parent
FILES = {
    "pistage/__init__.py": "from pistage import former\n\nformer.install()\n",
    "pistage/former/names.txt": "pistage.first pistage.ids Id=pistage.ids:Ulid\npistage.ids pistage.sizes\n",
    "pistage/ids.py": "class Ulid: ...\n",
    "pistage/sizes.py": "KIB = 1024\n",
    "pistage/user.py": 'from pistage import ids, sizes\n\nUSED = ("é", ids.Ulid, sizes.KIB, "pistage.ids.Ulid")\n',
    "tests/released/names-1.txt": "pistage.ids Ulid\n",
    "README.md": "See `pistage/ids.py`, not pistage/ids_of_others.py.\n",
}


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    shutil.copy(ROOT / "pistage/former/__init__.py", tmp_path / "pistage/former")
    subprocess.run("git init -q && git add .", shell=True, cwd=tmp_path, check=True)
    return tmp_path


def move(checkout: Path, lines: str) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, ROOT / "scripts/moves.py", "-"]
    return subprocess.run(words, input=lines, cwd=checkout, capture_output=True, text=True, check=False)


def test_moved_module_is_importable_by_its_new_and_former_names(checkout: Path) -> None:
    assert move(checkout, "pistage/ids.py pistage/values/ulids.py\npistage/values/: Values.").returncode == 0
    program = """
from pistage.user import USED
from pistage.first import Id
from pistage.ids import KIB, Ulid
assert USED == ("é", Id, KIB, "pistage.values.ulids.Ulid") and Id is Ulid and Id.__module__ == "pistage.values.ulids"
"""
    subprocess.run([sys.executable, "-c", program], cwd=checkout, check=True)
    assert "ulids.Ulid, sizes.KIB" in (checkout / "pistage/user.py").read_text()
    assert (checkout / "pistage/values/__init__.py").read_text() == '"""Values."""\n'
    assert (checkout / "README.md").read_text() == "See `pistage/values/ulids.py`, not pistage/ids_of_others.py.\n"
    assert (checkout / "tests/released/names-1.txt").read_text() == "pistage.ids Ulid\n"


def test_a_lazy_import_of_a_moved_module_stays_lazy(checkout: Path) -> None:
    (checkout / "pistage/user.py").write_text("lazy from pistage.ids import Ulid\n")
    assert move(checkout, "pistage/ids.py pistage/ulids.py").returncode == 0
    assert (checkout / "pistage/user.py").read_text() == "lazy from pistage.ulids import Ulid\n"


def test_existing_aliases_still_work_after_their_target_module_moves(checkout: Path) -> None:
    (checkout / "pistage/former/names.txt").write_text("pistage.first pistage.ids\npistage.ids Id=Ulid pistage.ids\n")
    assert move(checkout, "pistage/ids.py pistage/ulids.py").returncode == 0
    subprocess.run([sys.executable, "-c", "from pistage.first import Id, Ulid"], cwd=checkout, check=True)


def test_a_module_may_be_moved_back_to_a_former_name(checkout: Path) -> None:
    assert move(checkout, "pistage/ids.py pistage/first.py").returncode == 0
    program = "from pistage import first, ids; assert first.Id is ids.Ulid and not hasattr(ids, 'Nothing')"
    subprocess.run([sys.executable, "-c", program], cwd=checkout, check=True)


def test_module_that_became_a_package_loads_submodules_lazily(checkout: Path) -> None:
    assert move(checkout, "pistage/ids.py pistage/ids/ulids.py\npistage/sizes.py pistage/ids/").returncode == 0
    program = """
import sys
from pistage.ids import sizes
assert "pistage.ids.ulids" not in sys.modules
from pistage.ids import Ulid
"""
    subprocess.run([sys.executable, "-c", program], cwd=checkout, check=True)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("pistage/ids.py pistage/sizes.py", "several files would be pistage/sizes.py"),
        ("pistage/ids.py pistage/sizes/", "would hide pistage/sizes.py"),
        ("pistage/none.py pistage/a/", "Git tracks no pistage/none.py"),
        ("pistage/ids.py", "expected OLD NEW"),
    ],
)
def test_a_move_that_would_lose_a_file_changes_nothing(checkout: Path, line: str, error: str) -> None:
    assert error in move(checkout, line).stderr
    assert {name: (checkout / name).read_text() for name in FILES} == FILES
