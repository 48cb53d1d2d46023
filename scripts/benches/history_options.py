"""The sizes of `scripts/bench history`."""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from pathlib import Path

from benches.history_aging import ARTIFACTS_PER_RUN, History
from benches.programs import earlier_program


@dataclass(frozen=True, slots=True, kw_only=True)
class HistoryOptions:
    """What `history.add_options` describes."""

    history: History
    rounds: int
    baseline_runs: int
    new_runs: int
    idle_s: int
    warm_up_s: int
    small_runs: int
    upgrade_runs: int
    release: Path | None

    @staticmethod
    def of(arguments: argparse.Namespace) -> HistoryOptions:
        runs = arguments.runs
        if runs < 1 or not 0 <= arguments.logs <= runs or not 0 <= arguments.artifacts <= runs * ARTIFACTS_PER_RUN:
            raise SystemExit(f"--runs {runs} allows at most --logs {runs} and --artifacts {runs * ARTIFACTS_PER_RUN}")
        return HistoryOptions(
            history=History(runs, arguments.logs, arguments.artifacts),
            rounds=arguments.n,
            baseline_runs=arguments.baseline_runs,
            new_runs=arguments.new_runs,
            idle_s=arguments.idle_seconds,
            warm_up_s=arguments.warm_up_seconds,
            small_runs=arguments.small_runs,
            upgrade_runs=arguments.upgrade_runs,
            release=earlier_program(arguments) if "upgrade" in arguments.parts else None,
        )
