"""Decides in which order one scheduling pass tries the queued tasks.

A *band* has the queued tasks of one project, user, queue and priority. Bands take turns, in this order:

1. The most urgent band. Its `level` is the priority of queue and run, plus one point per minute without a placement.
2. The band whose user has reserved the smallest share of the cluster (fair share).
3. The band that was served longest ago.

If projects are isolated, each project offers its first band, and these take turns regardless of run priorities.

A band consists of *lines*, `band.lines[shape][gate]`: queues of the tasks that have the same requirements on an agent
(*shape*) and the same concurrency group (*gate*). The line whose first task has the lowest sort key, `line.first`, goes
first. That is the task of the oldest run, and within a run the one that led the longest chain of work in earlier runs.

A pass tries only the shapes in `view.due`, which may have become placeable since the last pass. It leaves out those
that are *blocked*, because no agent has room for them.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush, heapreplace

from pistage.core.scheduler.queue_order import Place
from pistage.core.scheduler.task_queues import Band, WaitingLine
from pistage.core.scheduler.view import View

# The sort key of a band or project: (negated level, the user's share, when it was last served). The lowest goes first.
_Turn = tuple[int, float, int]
# Each entry of a heap has a sort key, then a serial number that breaks ties, then the item.
_ProjectEntry = tuple[int, float, int, int, str]  # (*turn, serial number, project name)
_BandEntry = tuple[int, float, int, int, Band]  # (*turn, serial number, band)
_LineEntry = tuple[Place, int, WaitingLine]  # (sort key of the line's first task, serial number, line)


def may_start(view: View, line: WaitingLine) -> bool:
    """Return whether concurrency limits and project quotas allow the first task of `line` to start."""
    return view.gates.is_open(line.band, line.gate) and view.held.admits(line.shape)


class TurnOrder:
    """The order of one pass, as three levels of heaps: projects, the bands of each project, the lines of each band.

    Unless projects are isolated, all bands are under the project "". A band's heap of lines is built only when the band
    gets a turn, which most bands rarely do. Placements make the sort keys stale, so an entry's key is checked and
    renewed when it reaches the top.
    """

    def __init__(self, view: View, now: int) -> None:
        self._view = view
        self._now = now
        self._lines: dict[int, list[_LineEntry]] = {}  # keyed by `id(band)`
        self._serial = 0
        view.joined.clear()  # the heaps are built anew, so only the lines that join during this pass matter
        self._bands: dict[str, list[_BandEntry]] = {}  # by project
        # A heap with at least one entry per project. An entry's key may be outdated, but never sorts after the
        # project's real turn.
        self._projects: list[_ProjectEntry] = []
        if view.due:
            for band in view.bands.values():
                if band.lines:
                    self._push_band(band)

    def next(self) -> WaitingLine | None:
        """Return the line whose first task this pass should try to place next, or None if no task is left to try."""
        self._push_new_lines()
        while self._projects:
            *stored_turn, _, project = self._projects[0]
            line = self._next_line_of_project(self._bands[project])
            if line is None:
                heappop(self._projects)
                continue
            if len(self._bands) == 1:  # there is no other project to take turns with
                return line
            turn = self._turn_among_projects(line.band)
            if turn > tuple(stored_turn):  # the project's turn has moved back since it was pushed
                heapreplace(self._projects, (*turn, self._next_serial(), project))
            else:
                return line
        return None

    def _push_band(self, band: Band) -> None:
        project = band.project.name if self._view.gates.are_queues_by_project else ""
        heappush(self._bands.setdefault(project, []), (*self._turn_in_project(band), self._next_serial(), band))
        heappush(self._projects, (*self._turn_among_projects(band), self._next_serial(), project))

    def _next_line_of_project(self, bands: list[_BandEntry]) -> WaitingLine | None:
        """Return the next line of the first band in the heap `bands` that has one. Pop the bands that have none."""
        while bands:
            *stored_turn, _, band = bands[0]
            turn = self._turn_in_project(band)
            if turn > tuple(stored_turn):  # the band's turn has moved back since it was pushed
                heapreplace(bands, (*turn, self._next_serial(), band))
                continue
            line = self._next_line_of_band(band)
            if line is not None:
                return line
            heappop(bands)
        return None

    def _turn_in_project(self, band: Band) -> _Turn:
        return -band.level(self._now), self._view.fleet.share_of(band.owner), band.served_at

    def _turn_among_projects(self, band: Band) -> _Turn:
        return -band.level_among_projects(self._now), self._view.fleet.share_of(band.owner), band.served_at

    def _next_line_of_band(self, band: Band) -> WaitingLine | None:
        """Return the line with the band's oldest task that is not known to be blocked, or None if all are blocked."""
        lines = self._lines.get(id(band))
        if lines is None:
            lines = self._lines[id(band)] = self._heap_of_due_lines(band)
        while lines:
            place, _, line = lines[0]
            if not line or line.shape.is_blocked or not may_start(self._view, line):
                heappop(lines)
            elif line.first != place:  # that task was placed or moved to another line
                heapreplace(lines, (line.first, self._next_serial(), line))
            else:
                return line
        return None

    def _heap_of_due_lines(self, band: Band) -> list[_LineEntry]:
        """Build the heap of a band's lines whose shapes are due and not blocked."""
        due = self._view.due
        # Discard the shapes that the project's quota blocks, so that other bands do not check them again.
        if band.project.quota.limits_resources:
            for shape in band.lines:
                if shape in due and not self._view.held.admits(shape):
                    del due[shape]
        shapes = due if len(due) < len(band.lines) else band.lines  # intersect by iterating over the smaller one
        heap = []
        for shape in shapes:
            if shape in due and not shape.is_blocked:
                for line in band.lines.get(shape, {}).values():
                    heap.append((line.first, self._next_serial(), line))
        heapify(heap)
        return heap

    def _push_new_lines(self) -> None:
        """Let the current pass also try the tasks that moved to a new line during the pass.

        Tasks move in two cases: when their run starts, and when an agent is chosen for their gang.
        """
        for line in self._view.joined:
            lines = self._lines.get(id(line.band))
            if lines is not None and line:
                heappush(lines, (line.first, self._next_serial(), line))
            self._push_band(line.band)
        self._view.joined.clear()

    def _next_serial(self) -> int:
        self._serial += 1
        return self._serial
