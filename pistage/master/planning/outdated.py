"""Finds the actions and triggers from before the upgrade that new rules would refuse, or whose meaning they change.

Such an action or trigger keeps running. Home and `pistage doctor` list it until its file is replaced.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from sqlite3 import Row
from typing import Final

from pistage.core import codec, limits
from pistage.core.bounded_cache import BoundedCache
from pistage.core.cron import Schedule
from pistage.core.definition import Finding
from pistage.core.field_versions import without_rules
from pistage.core.plans.plan import Plan
from pistage.core.repositories.commits import Commit
from pistage.core.trigger_settings import AfterRule, Webhook
from pistage.core.values.parameters import from_stored
from pistage.errors import Code, PistageError
from pistage.master.consensus.replica import Replica
from pistage.master.planning.commits import scheduled_submission
from pistage.master.planning.planner import Planner, Submission
from pistage.master.state.queries import schedule_queries, upgrade_queries
from pistage.value import Frozen, replace

_CHECK_HINT: Final = "check it against docs/operations/upgrading.md; this notice ends when its file is replaced"
_SAMPLE_TEXT: Final = "two words"  # 0.7.0 let a payload put this into a script without quotes
_CACHE_MS: Final = 600_000  # an action that a file calls can change, so a result is used only this long


class Outdated(Frozen):
    """An action or a trigger that the upgrade affects. `message` continues a sentence whose subject is its name."""

    kind: str  # action, schedule, webhook or after
    name: str
    message: str
    hint: str


class _Effect(Frozen, kw_only=False):
    """What the upgrade does to one file. `message` is empty if it does nothing."""

    message: str = ""
    hint: str = ""
    is_refused: bool = False


class OutdatedFinder:
    """Plans what was stored before the upgrade. A cluster that was founded later has nothing to plan."""

    def __init__(self, replica: Replica, planner: Planner) -> None:
        self._replica = replica
        self._planner = planner
        self._effects: BoundedCache[_Effect] = BoundedCache(8 * limits.MIB)

    async def load(self, project: str) -> list[Outdated]:
        """Return the affected actions and triggers of a project."""
        async with self._replica.reader.single() as snapshot:
            rows = await upgrade_queries.stored_earlier(snapshot, project)
        found = []
        for row in rows:
            submission = await self._load_submission(project, row)
            effect = _Effect() if submission is None else await self._effect_on(project, row, submission)
            if effect.is_refused or (effect.message and row["is_unchanged"]):
                found.append(Outdated(kind=row["kind"], name=row["name"], message=effect.message, hint=effect.hint))
        return found

    async def _load_submission(self, project: str, row: Row) -> Submission | None:
        """Return what an action or a trigger runs, or None if it was removed or stored again since the upgrade."""
        if row["kind"] == "action":
            return Submission(action=row["name"])
        async with self._replica.reader.single() as snapshot:
            trigger = await upgrade_queries.trigger(snapshot, row["kind"], row["id"])
            commit = await schedule_queries.commit_of(snapshot, row["id"]) if row["kind"] == "schedule" else None
        if trigger is None:
            return None
        submission = Submission(trigger["source"], trigger["action"], is_stored=True, names_secrets=True)
        if row["kind"] == "schedule":
            return _scheduled(replace(submission, start_node=trigger["start_node"]), trigger["spec"], commit)
        if row["kind"] == "webhook":
            return _delivered(submission, trigger["spec"])
        rule = codec.from_json_or_none(AfterRule, trigger["spec"])
        return replace(submission, parameters=from_stored(rule.parameters, rule.written)) if rule else submission

    async def _effect_on(self, project: str, row: Row, submission: Submission) -> _Effect:
        period = self._replica.now_ms() // _CACHE_MS
        version = row["at"] if submission.action else None
        key = hashlib.sha256(repr((project, row["kind"], version, period, submission)).encode()).digest()
        effect = self._effects.get(key)
        if effect is None:
            effect = await self._examine(project, row["kind"], submission)
            self._effects.keep(key, effect, len(key) + len(effect.message) + len(effect.hint))
        return effect

    async def _examine(self, project: str, kind: str, submission: Submission) -> _Effect:
        """Plan a file whose parameters are stored, or lint it if only a run can supply them.

        A webhook's file gets both checks, because the sample payload may skip some of its tasks.
        """
        on_values = _Effect()
        try:
            if kind != "action":
                planned, _ = await self._planner.plan(submission, project)
                on_values = _effect_of(planned.forgiven, planned.plan)
                if kind != "webhook":
                    return on_values
        except PistageError as refusal:
            if refusal.code is Code.UNAVAILABLE:
                return _Effect()
            if kind == "webhook":
                on_values = _effect_on_payloads(refusal)
        try:
            found = await self._planner.lint(submission, project)
        except PistageError:  # its action was removed, which its runs report
            return _Effect()
        on_file = _effect_of(found.forgiven, found.draft)
        return on_values if on_values.message and not on_file.is_refused else on_file


def _scheduled(submission: Submission, spec: str, commit: Commit | None) -> Submission | None:
    """Return what a schedule runs, or None if its file in a repository has changed since the upgrade."""
    schedule = codec.from_json_or_none(Schedule, spec)
    parameters = from_stored(schedule.parameters, schedule.written) if schedule else {}
    if commit is None:
        return replace(submission, parameters=parameters)
    return scheduled_submission(commit, parameters) if commit.git.file in commit.exempt_files else None


def _delivered(submission: Submission, spec: str) -> Submission:
    """Return what a webhook runs if each value of the payload has several words."""
    webhook = codec.from_json_or_none(Webhook, spec)
    if webhook is None:
        return submission
    parameters = from_stored(webhook.parameters, webhook.written) | dict.fromkeys(webhook.inputs, _SAMPLE_TEXT)
    return replace(submission, parameters=parameters, from_payload=tuple(webhook.inputs))


def _effect_on_payloads(refusal: PistageError) -> _Effect:
    """Describe the refusal of the sample payload, if the reason is that a value would not stay one word."""
    findings: list[Finding] = codec.from_plain(list[Finding], refusal.details.get("findings", []))
    for finding in findings:
        if finding.code == "shell-syntax" and finding.severity == "error":
            return _Effect("refuses a delivery whose value would not stay one word in its script", finding.hint or "")
    return _Effect()


def _effect_of(forgiven: Sequence[Finding], plan: Plan | None) -> _Effect:
    has_new_rules = plan is not None and without_rules(plan) != plan
    if forgiven:
        first = forgiven[0]
        more = f" (and {len(forgiven) - 1} more)" if len(forgiven) > 1 else ""
        also = ", and new rules change when it fails" if has_new_rules else ""
        hint = first.hint or "correct the line"
        return _Effect(f"keeps running, but would be refused today: {first}{more}{also}", hint, is_refused=True)
    if has_new_rules:
        return _Effect("runs with new rules, which can change its result", _CHECK_HINT)
    return _Effect()
