"""Run the access simulator on --seeds FIRST[:END]. With --mutant NAME, inject that bug first.

`mutants [NAME...]` runs each mutant in its own process and prints the seed that detects it and the violated invariant.
"""

from __future__ import annotations

import argparse
import logging

from tests.support.access_simulator import mutants
from tests.support.scheduler_simulator.mutants import print_table


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.access_simulator", description=__doc__)
    parser.add_argument("mutants", nargs="*", metavar="mutants [NAME]", help="the table of mutants, all unless named")
    parser.add_argument("--seeds", default="0:200", metavar="FIRST[:END]", help="of 120 events each")
    parser.add_argument("--mutant", choices=sorted(mutants.BY_NAME))
    parser.add_argument("--reuse", action="store_true", help="histories of tasks with `reuse`")
    parser.add_argument("--environments", action="store_true", help="histories of environments with rules")
    parser.add_argument("--engines", action="store_true", help="histories of tasks with `build` or `docker`")
    parser.add_argument("--tokens", action="store_true", help="histories of provider tokens")
    parser.add_argument("--values", action="store_true", help="histories of a secret with a value for each repository")
    parser.add_argument("--owners", action="store_true", help="histories of owners whose roles lapse")
    parser.add_argument("--links", action="store_true", help="histories of people who link their own accounts")
    parser.add_argument("--remote", action="store_true", help="histories of remote runs of working trees")
    parser.add_argument("--history", action="store_true", help="print every call of the last seed")
    options = parser.parse_intermixed_args()
    if options.mutants:
        chosen = [mutants.BY_NAME[name] for name in options.mutants[1:] or mutants.BY_NAME]
        return print_table("tests.support.access_simulator", chosen, options.seeds)
    if options.mutant:
        mutants.BY_NAME[options.mutant].install()  # before anything imports Pistage
    logging.disable(logging.WARNING)
    from tests.support.access_simulator import runs
    from tests.support.access_simulator.engine_world import EngineWorld
    from tests.support.access_simulator.environment_world import EnvironmentWorld
    from tests.support.access_simulator.link_world import LinkWorld
    from tests.support.access_simulator.owners.world import OwnerWorld
    from tests.support.access_simulator.remote.world import RemoteWorld
    from tests.support.access_simulator.reuse.world import ReuseWorld
    from tests.support.access_simulator.token_world import TokenWorld
    from tests.support.access_simulator.value_world import ValueWorld

    first, _, end = options.seeds.partition(":")
    seeds = range(int(first), int(end or int(first) + 1))
    shown_by, invariant = mutants.SHOWN_BY.get(options.mutant, (None, None))
    kind = ReuseWorld if options.reuse or options.mutant in mutants.OF_REUSE else runs.World
    kind = EnvironmentWorld if options.environments or options.mutant in mutants.OF_ENVIRONMENTS else kind
    kind = EngineWorld if options.engines or options.mutant in mutants.OF_ENGINES else kind
    kind = TokenWorld if options.tokens else kind
    kind = ValueWorld if options.values or options.mutant in mutants.OF_VALUES else kind
    kind = OwnerWorld if options.owners or options.mutant in mutants.OF_OWNERS else kind
    kind = LinkWorld if options.links or options.mutant in mutants.OF_LINKS else kind
    kind = RemoteWorld if options.remote or options.mutant in mutants.OF_REMOTE_RUNS else kind
    report = runs.run(sorted(seeds, key=lambda seed: seed != shown_by), invariant=invariant, kind=kind)
    print(*(report.history if options.history else ()), report, sep="\n")
    return 1 if report.failures else 0


if __name__ == "__main__":
    raise SystemExit(main())
