"""Records the data of three masters: `python tests/released/record_group.py PISTAGE NAME`, once for each release."""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path

if __name__ == "__main__":  # run by its path, from any directory
    sys.path.insert(0, str(Path(__file__).parents[2]))

from tests.released.record import Cluster, answers, do_some_of_everything, until, write_archive
from tests.support.ports import free_port

MASTERS = ("m1", "m2", "m3")


class Group(Cluster):
    """A cluster of three masters, which get new addresses at each start."""

    def start(self) -> None:
        places = [f"127.0.0.1:{free_port()}" for _ in MASTERS]
        for name, place in zip(MASTERS, places, strict=True):
            command = [*self.pistage, "serve", "--role", "master", "--data-dir", str(self.directory / name)]
            command += [
                "--listen",
                place,
                "--peers",
                ",".join(f"http://{one}" for one in places),
                *self.flags_of_master(),
            ]
            self.processes[name] = subprocess.Popen(command, env=self.environ, stderr=subprocess.DEVNULL)
        self.url = f"http://{places[0]}"
        until(lambda: self.get("/readyz"))


def main(pistage: str, name: str) -> None:
    """Write `group-NAME.tar.gz` from masters that were killed during a run."""
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        group = Group([pistage], directory)
        group.make_key()
        try:
            group.start()
            group.start_agent()
            do_some_of_everything(group)
            (directory / "answers.json").write_text(json.dumps(answers(group), indent=1, sort_keys=True))
        finally:
            group.close()
        write_archive(f"group-{name}.tar.gz", directory, *MASTERS)


if __name__ == "__main__":
    main(*sys.argv[1:])
