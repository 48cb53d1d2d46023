"""Tests the repair of a damaged backup through the command line."""

import os
import shutil
from pathlib import Path

from tests.support import program
from tests.support.master.backup.clusters import a_build, back_up, damage, restore
from tests.support.master.fakes import TOKEN, a_master


async def test_a_failed_test_restore_of_a_copy_names_the_command_that_repairs_the_backups(tmp_path: Path) -> None:
    async with a_master(tmp_path / "m") as api:
        environ = os.environ | {"HOME": str(tmp_path), "PISTAGE_SERVER": api.url, "PISTAGE_TOKEN": TOKEN}
        await a_build(api, "rots")
        damage((await back_up(api, tmp_path / "backups")).path, "logs/*/1.1", is_silent=True)
        shutil.copytree(tmp_path / "backups", tmp_path / "copy")
        words = ["cluster", "restore", "copy", "--trial", "--data-dir", "trial"]
        code, _, err = await program.call(words, environ, directory=tmp_path)
        assert (code, b"`pistage cluster backup --verify DIRECTORY`" in err) == (7, True), err
        code, _, err = await program.call(["cluster", "backup", "--verify", "backups"], environ, directory=tmp_path)
        assert code == 0, err
    assert restore(tmp_path / "new", tmp_path / "backups").unreadable == []
