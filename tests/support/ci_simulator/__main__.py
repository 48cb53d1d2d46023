"""Run the CI simulator on --seeds FIRST[:END]. With --mutant NAME, inject that bug first.

`mutants [NAME...]` runs each mutant in its own process and prints the seed that detects it and the violated invariant.
"""

from __future__ import annotations

import argparse
import logging

from tests.support.ci_simulator import mutants
from tests.support.scheduler_simulator.mutants import print_table

_MODES = {
    "deploys": "deployments",
    "incidents": "corrections in an environment of two repositories",
    "drafts": "edited pull requests",
    "reuse": "reused results",
    "pipelines": "generated pipelines",
    "releases": "generated pipelines that deploy and test",
    "previews": "generated pipelines that deploy and retire previews",
    "calls": "generated pipelines whose tasks are in a called file",
    "splits": "generated pipelines that split their tests",
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.ci_simulator", description=__doc__)
    parser.add_argument("mutants", nargs="*", metavar="mutants [NAME]", help="the table of mutants, all unless named")
    parser.add_argument("--seeds", default="0:400", metavar="FIRST[:END]", help="of 250 events each")
    modes = parser.add_mutually_exclusive_group()  # a mutant selects its own mode
    for mode, what in _MODES.items():
        modes.add_argument(f"--{mode}", dest="mode", action="store_const", const=mode, help=f"histories with {what}")
    parser.add_argument("--mutant", choices=sorted(mutants.BY_NAME))
    parser.add_argument("--invariant", metavar="NAME", help="go on to the next seed if another one falls")
    options = parser.parse_intermixed_args()
    if options.mutants:
        chosen = [mutants.BY_NAME[name] for name in options.mutants[1:] or mutants.BY_NAME]
        return print_table("tests.support.ci_simulator", chosen, options.seeds)
    if options.mutant:
        mutants.BY_NAME[options.mutant].install()  # before anything imports Pistage
    logging.disable(logging.WARNING)
    from tests.support.ci_simulator import runs

    first, _, end = options.seeds.partition(":")
    seeds = range(int(first), int(end or int(first) + 1))
    ordered = sorted(seeds, key=lambda seed: seed != mutants.SHOWN_BY.get(options.mutant))
    mode = options.mode or mutants.MODES.get(options.mutant, "")
    print(report := runs.run(ordered, invariant=options.invariant, mode=mode))
    return 1 if report.failures else 0


if __name__ == "__main__":
    raise SystemExit(main())
