"""Run the scheduler simulator on --seeds FIRST[:END]. With --mutant NAME, inject that bug first.

`mutants [NAME...]` runs each mutant in its own process and prints the seed that detects it and the violated invariant.
"""

from __future__ import annotations

import argparse
import logging
import sys
import time

from tests.support.scheduler_simulator import mutants


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.support.scheduler_simulator", description=__doc__)
    parser.add_argument("mutants", nargs="*", metavar="mutants [NAME]", help="the table of mutants, all unless named")
    parser.add_argument("--seeds", default="0:200", metavar="FIRST[:END]")
    parser.add_argument("--storm", type=float, metavar="SECONDS", help="of faults, in simulated time")
    parser.add_argument("--agents", type=int, help="so many, where the seed would say")
    parser.add_argument("--failures", type=int, default=1, help="stop after so many")
    parser.add_argument("--waits", action="store_true", help="run pipelines that have `wait`")
    parser.add_argument("--effects", action="store_true", help="run tasks with effects, rival retries and restores")
    parser.add_argument("--mutant", choices=sorted(mutants.BY_NAME))
    options = parser.parse_intermixed_args()
    if options.mutants:
        chosen = [mutants.BY_NAME[name] for name in options.mutants[1:] or mutants.BY_NAME]
        return mutants.print_table("tests.support.scheduler_simulator", chosen, options.seeds)
    if options.mutant:
        mutants.BY_NAME[options.mutant].install()  # before anything imports Pistage
    logging.disable(logging.CRITICAL)  # the faults make the code under test log many errors
    return _run(options)


def _run(options: argparse.Namespace) -> int:
    from tests.support.scheduler_simulator import runs

    first, _, end = options.seeds.partition(":")
    start = time.process_time()
    seeds = sorted(
        range(int(first), int(end or int(first) + 1)), key=lambda s: s != mutants.SHOWN_BY.get(options.mutant)
    )
    has_waits = options.waits or mutants.BY_NAME.get(options.mutant) in mutants.OF_WAITS
    has_effects = options.effects or mutants.BY_NAME.get(options.mutant) in mutants.OF_EFFECTS
    report = runs.run(
        seeds,
        storm_s=options.storm,
        agents=options.agents,
        failures_max=options.failures,
        has_waits=has_waits,
        has_effects=has_effects,
    )
    print(report)
    took_s = time.process_time() - start
    print(f"{took_s:.1f} s, {report.events / took_s:,.0f} events/s", file=sys.stderr)
    return 1 if report.failures else 0


if __name__ == "__main__":
    raise SystemExit(main())
