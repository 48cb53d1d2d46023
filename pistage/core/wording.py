"""Parses and rewords the messages that released versions store and exchange. No other module parses these messages.

Masters, agents and clients of different releases must agree on the messages, so they can never be edited. Instead,
`displayed` rewords them as they leave the master. For example, "task 'test': its matrix has no legs" is shown as
"task 'test': its matrix has no jobs". Do not extend this module: a new reason is a `ReasonCode`.

A stored message is matched against the templates in `WORDINGS`, one part at a time. The first part starts at the start
of the string. The next part starts after "; ", or where the previous template has `{reason}`. Rewording stops at the
first part that no template matches, so quoted names, comments and logs remain unchanged.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import cache
from string import Formatter, digits
from typing import Any, Final, overload

from pistage.core.reasons import Reason, ReasonCode
from pistage.core.values.stable_unicode import stable_repr
from pistage.errors import Code, PistageError

#: Pairs of a stored template and its displayed form. The first match wins. `_PLACEHOLDERS` defines the placeholders.
#: Released clients match the prefixes "task ", "waits" and "with ", so the displayed form must retain them. Do not add
#: a pair for a reason that occurs in the API responses recorded in tests/released, because those responses must not
#: change.
WORDINGS: Final[tuple[tuple[str, str | None], ...]] = (
    # Matrices and skipped tasks
    ("{n} of {n2} legs failed: {rest}", "{n} of {n2} matrix jobs failed: {rest}"),
    ("with {n} legs the run would have {rest}", "with {n} matrix jobs the run would have {rest}"),
    ("its matrix has no legs", "its matrix has no jobs"),
    ("the secret {name} is for runs of a repository alone", "the secret {name} is restricted to repository runs"),
    # Runs
    ("{n} that may fail did: {rest}", "allowed failures ({n}): {rest}"),
    ("it waited for a place for longer than {rest}", "it waited for an agent for longer than {rest}"),
    ("{run} took its place in the concurrency group {name}", "superseded by {run} in the concurrency group {name}"),
    (
        "the concurrency group {name} is full: at most {n} at one time, and {text} is not over",
        "the concurrency group {name} is full: its limit is {n}, and {text} has not finished",
    ),
    (
        "the concurrency group {name} is full: at most {n} at one time, and {text} are not over",
        "the concurrency group {name} is full: its limit is {n}, and {text} have not finished",
    ),
    (
        "the volumes that it shares are lost with their agent: {rest}",
        "its shared volumes were lost with their agent: {rest}",
    ),
    ("{users} had a shell in {run}", "{users} opened a debug shell in {run}"),
    (
        "an untrusted run notifies only receivers that were added with --untrusted, and no URL",
        "an untrusted run only notifies channels that were added with --untrusted, and never a URL",
    ),
    (
        "an untrusted run uses the queue {word} until `pistage queue set {word2} --untrusted`",
        "an untrusted run uses the queue {word} instead of {word2}; allow it with "
        "`pistage queue set {word2} --untrusted`",
    ),
    # Approvals and deployments
    ("nobody approved it in time", "the approval timed out"),
    (
        "the secret {name} demands an approval by {text}, other than who started the run",
        "the secret {name} requires approval by {text}, excluding users who started the run",
    ),
    ("it is not known who had the webhook called{more}", "it is not known who triggered the webhook{more}"),
    (
        "it is not known which user has the account {text} at the forge{more}",
        "it is not known which user owns the Git provider account {text}{more}",
    ),
    (
        "waits for the leader to compare it with the deployments of its environment",
        "waits for the leader to check the deployment order of its environment",
    ),
    (
        "a run for a past date cannot deploy: task {name} would replace what is in {text}",
        "a backfill run cannot deploy: task {name} would replace the current deployment in {text}",
    ),
    # Restored backups
    (
        "the cluster was restored from a backup, which does not know the runs that came after it",
        "the cluster was restored from a backup, which lacks the later runs",
    ),
    (
        "the masters went back to an older state, which lacks the artifacts that it may have stored since",
        "the cluster was restored to an older state, which lacks any artifacts that the attempt stored later",
    ),
    ("it had not ended in the state that was restored{more}", "it was unfinished in the restored state{more}"),
    (
        "it is newer than the backup that was restored, and may have run already; a retry runs it",
        "the commit is newer than the restored backup and may have run already; retry the run to run it",
    ),
    # Triggers and repositories
    ("somebody paused it", "paused by a user"),
    ("it was to run once, and did", "this one-time schedule has run"),
    ("it ran before its time, when a clock was ahead", "it ran early because a clock was ahead"),
    ("{n} runs wait for each other already", "{n} runs are already queued"),
    ("what the state says of it cannot be read", "its stored data cannot be read"),
    (
        "it would be number {n} of runs that came after each other; at most {n2} do",
        "it would be run {n} in a chain of `after` triggers; the limit is {n2}",
    ),
    ("{file}: a schedule is not set: {reason}", "{file}: a schedule could not be created: {reason}"),
    (
        "commits of another repository were taken for its own",
        "commits from another repository at the same URL were accepted as its own",
    ),
    # Creators who lost their role
    (
        "it was set up by {user}, who is no editor of the project any more; {reason}",
        "it was set up by {user}, who is no longer an editor of the project; {reason}",
    ),
    (
        "its trigger was set up by {user}, who is no editor of the project any more; an editor takes it over by "
        "setting it up again",
        "its trigger was set up by {user}, who is no longer an editor of the project; an editor can take it over by "
        "setting it up again",
    ),
    ("an admin takes it over{rest}", "an admin can take it over{rest}"),
    (
        "an editor takes it over: pistage cron add {text} FILE --cron …{rest}",
        "an editor can take it over: pistage schedule add {text} FILE --cron …{rest}",
    ),
    (
        "an editor takes it over: pistage notice add {text} URL{rest}",
        "an editor can take it over: pistage notification add {text} URL{rest}",
    ),
    ("an editor takes it over{rest}", "an editor can take it over{rest}"),
    ("its maker {user} has lost their role", "its creator {user} has lost their role"),
    ("this run is of {user}, who {rest}", "this run was started by {user}, who {rest}"),
    # Notifications
    ("its receiver was removed", "its notification channel was removed"),
    ("its receiver has stopped: {reason}", "its notification channel has stopped: {reason}"),
    ("there is no receiver {name}", "there is no notification channel {name}"),
    ("no receiver {name}", "no notification channel {name}"),
    ("there are {n} receivers of notices", "there are {n} notification channels"),
    ("its address is from {user}, who {rest}", "its URL was set by {user}, who {rest}"),
    ("more than {n} notices wait, {rest}", "more than {n} notifications are pending, {rest}"),
    # Errors of commands
    (
        "only a person decides on an approval, and {cluster} is no user",
        "the cluster token cannot approve or reject a task; log in as a user",
    ),
    (
        "only a person decides on an approval, and {local} is no user",
        "local access cannot approve or reject a task; log in as a user",
    ),
    (
        "only a person decides on an approval, and {word} is no user",
        "{word} cannot approve or reject a task; log in as a user",
    ),
    (
        "only a person decides on an approval, and {word} is a service account",
        "only a logged-in user can approve or reject a task, not the service account {word}",
    ),
    ("{word} is no runner of the project", "{word} does not have the runner role in this project"),
    ("the approval is for {text} to decide", "only {text} can approve or reject this task"),
    (
        "{word} opened this pull request, so somebody else must decide",
        "{word} opened this pull request, so another user must decide",
    ),
    (
        "{word} started this run or one that led to it, or had a shell there, so somebody else must decide",
        "{word} started or debugged this run or one that led to it, so another user must decide",
    ),
    (
        "this line of `pistage agent token` was used already, or is too old",
        "this join token was already used, or has expired",
    ),
    ("{run}/{text} is not held: it is being cancelled", "{run}/{text} is not paused: it is being cancelled"),
    ("{run}/{text} is not held", "{run}/{text} is not paused"),
    ("step {word} of {text} is not held", "step {word} of {text} is not paused"),
    ("agent {word} is at work on {rest}", "agent {word} is running {rest}"),
    (
        "the newest version of the action {name}, {n}, has another text than this one",
        "the newest version of the action {name}, {n}, differs from the text that you reviewed",
    ),
    ("nothing was said about a queue {name}", "the queue {name} has no settings"),
    ("nothing was said about the output of {name}", "{name} has no retention policy"),
    ("its output was dropped: {rest}", "its logs were deleted: {rest}"),
    ("this subject is the user {name} already", "this subject already belongs to the user {name}"),
    ("{name} is no member of {name2}", "{name} is not a member of {name2}"),
    ("no forge {name}", "no Git provider {name}"),
    ("there are {n} forges", "there are {n} Git providers"),
    ("the forge {name} has repositories: {rest}", "the Git provider {name} has repositories: {rest}"),
    ("the forge has not told yet who pushed", "the Git provider has not yet reported who pushed"),
    ("the repository or its heads were changed just now", "the repository or its refs were changed just now"),
    ("the time to approve the task {name} is over", "the approval of the task {name} has timed out"),
    (
        "{n} people have had a shell in this run: no more may",
        "{n} users have had a shell in this run, which is the limit",
    ),
    (
        "this Idempotency-Key came before with another body",
        "this Idempotency-Key was already used with a different body",
    ),
    ("{name} comes after nothing", "{name} has no `after` trigger"),
    ("each would come after the other without end: {rest}", "the `after` triggers would form a cycle: {rest}"),
    ("{n} definitions come after {name} already", "{n} pipelines already run after {name}"),
    ("there is a schedule {name} already, of {name2}", "the pipeline {name2} already has a schedule {name}"),
    # Why a run cannot be removed, and the hints
    ("pistage cancel ends it", "stop it with pistage cancel"),
    ("pistage unpin lets it go", "unpin it with pistage unpin"),
    ("a retry of it shows tasks that were kept from it", "a retry carried over some of its tasks"),
    (
        "an artifact of it has a time of its own ('keep')",
        "one of its artifacts has a 'keep' period that has not expired",
    ),
    ("what comes after it has not begun yet", "its downstream runs have not started yet"),
    ("its forge has not been told of its end yet", "its final commit status has not been posted yet"),
    # Origins of parameters. Only the CLI rewords these, because released API responses contain them.
    ("with of the definition", "with key of the pipeline file"),
    ("with of {rest}", "with key of {rest}"),
    ("with beside dep {rest}", "with key next to dep {rest}"),
    # Templates paired with None are displayed as stored. They are listed so that the text after them can be reworded.
    ("task {name}: {reason}", None),
    ("{file}: {reason}", None),
    ("overlap: {reason}", None),
    ("no step ran and nothing was reused: {reason}", None),
    ("its trigger has stopped: {reason}", None),
    ("it was set up by {user}, who was removed; {reason}", None),
    ("its trigger was set up by {user}, who {text}", None),
    ("waits for an approval{more}", None),
    ("the environment {name} requires approval by {text}", None),
    ("it is not known who {text}", None),
)

#: The regular expression of each placeholder. A template that needs the same placeholder twice appends a digit, as in
#: `{n}` and `{n2}`. Every expression except `rest` has a length limit, so that a failed match is cheap.
_PLACEHOLDERS: Final = {
    "n": r"\d{1,20}",
    "word": r"\S{1,200}",
    "file": r"\S{1,300}?\.(?:ya?ml|json)",
    "name": r"""'(?:[^'\\]|\\.){0,500}+'|"(?:[^"\\]|\\.){0,500}+\"""",  # as `repr` quotes it
    "run": r"(?:(?![:;] ).){1,200}?#\d{1,20}",  # a title such as CI#12
    "user": r"[^\s,]{1,100}+(?: \(former\))?",
    "users": r"[^\s,:;]{1,100}+(?:, [^\s,:;]{1,100}+){0,50}",  # displayed through `actor_name`
    "cluster": r"cluster",  # the reserved identities of `core.access`
    "local": r"local",
    "text": r"(?:(?!; ).){1,1000}?",  # part of one clause
    "more": r"(?:(?!; ).){0,1000}",  # the rest of the clause, if any
    "rest": r".*",  # the rest of the string
    "reason": r"",  # the position of a nested stored string; only at the end of a template
}
#: The first characters of the stored templates. `_compiled` builds a separate regular expression for each character.
_INITIALS: Final = frozenset(stored[0] for stored, _ in WORDINGS)
#: Stands for every other character. Only a template that starts with a placeholder can match there.
_OTHER_INITIAL: Final = ""
_SEPARATOR: Final = "; "
#: Display names for the reserved identities of `core.access`, which would read as user names.
_IDENTITIES: Final = {"cluster": "a user with the cluster token", "local": "a local user"}
#: SQL condition: the text of `task.reason` says that the task was skipped because no changed file matched its `paths`
#: filter. The column holds either a marker character followed by JSON, with the text in `message`, or the plain text.
#: `substr` drops the marker. If the rest is JSON, its `message` is tested, and otherwise the whole column.
UNCHANGED_IN_TEXT: Final = """IIF(json_valid(substr(task.reason, 2)),
  json_extract(substr(task.reason, 2), '$.message') GLOB 'no changed file *', task.reason GLOB 'no changed file *')"""
#: The prefix of the message that explains why a task with the `todo` key cannot run.
TODO: Final = "todo: "
#: The prefix of the reason that an agent gives for refusing tasks when its only problem is low disk space.
LOW_DISK: Final = "its disk is nearly full"
_UNMET_NEED: Final = r"(needs '.+', which) ended (failed|skipped|cancelled)"


@overload
def displayed(stored: str) -> str: ...
@overload
def displayed(stored: str | None) -> str | None: ...
def displayed(stored: str | None) -> str | None:
    """Rewrite a reason or error message that the state machine stored into the wording that users should see.

    Stored messages can never be edited, because masters of all releases must agree on them. Unknown messages and None
    are returned unchanged.
    """
    if not stored:
        return stored
    parts = []
    position = 0
    while position < len(stored):
        initial = stored[position] if stored[position] in _INITIALS else _OTHER_INITIAL
        pattern, wordings_by_group = _compiled(initial)
        found = pattern.match(stored, position)
        if found is None:
            break
        # `lastindex` is the group that closed last, which is the one around the whole template that matched.
        template_group = found.lastindex or 0
        shown, names = wordings_by_group[template_group]
        parts.append(shown.format_map(_placeholder_values(found, template_group, names)))
        position = found.end()
        # A nested reason follows immediately. Any other part follows after a separator.
        if "reason" not in names and position < len(stored):
            parts.append(_SEPARATOR)
            position += len(_SEPARATOR)
    return "".join(parts) + stored[position:]


def displayed_fields(fields: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    """Return a copy of a JSON object with stored messages rewritten into the wording that users should see.

    `keys` names the fields to rewrite. Each holds a string or a list of strings.
    """
    shown = dict(fields)
    for key in keys:
        if isinstance(value := shown.get(key), str):
            shown[key] = displayed(value)
        elif isinstance(value, list):
            shown[key] = [displayed(one) for one in value]
    return shown


def displayed_error(error: PistageError) -> PistageError:
    """Return an error of the state machine with its message rewritten into the wording that users should see.

    The original error is not modified.
    """
    message = displayed(error.message)
    if message == error.message:
        return error
    return PistageError(error.code, message, hint=error.hint, details=error.details)


def displayed_in_cli(reason: str) -> str:
    """Rewrite the reason why a task was skipped because of its `needs` into the wording that the CLI shows.

    The API must return this reason as it is stored, so the CLI does the rewriting. Other reasons are returned
    unchanged.
    """
    if (found := re.fullmatch(_UNMET_NEED, reason)) is None:
        return reason
    subject, state = found.groups()  # for example "needs 'build', which" and "skipped"
    return f"{subject} failed" if state == "failed" else f"{subject} was {state}"


def reason_in(stored: str) -> Reason:
    """Convert a stored message to a `Reason`.

    Only "task 'NAME': CAUSE" and "reused from RUN" get their own codes. Every other message gets the code `TEXT`.
    """
    if found := re.match(r"task '([^'\\]+)': ", stored):
        return ReasonCode.TASK_ENDED.of(task=found[1], cause=ReasonCode.TEXT.of(message=stored[found.end() :]))
    found = re.fullmatch("reused from (.+)", stored)
    return ReasonCode.REUSED.of(run=found[1]) if found else ReasonCode.TEXT.of(message=stored)


def place_in(refusal: str) -> str:
    """Return the location at the start of a pipeline's error message, such as ".pistage/ci.yml:12", or "" if none."""
    return found[0] if (found := re.match(r"\.pistage/[^\s:]+(:[0-9]+)?", refusal)) else ""


def is_todo(refusal: str) -> bool:
    """Return whether the message `refusal` says that a task cannot run because it has the `todo` key."""
    return refusal.startswith(TODO)


def is_low_disk(refusal: str) -> bool:
    """Return whether an agent rejects work for lack of disk space."""
    return refusal.startswith(LOW_DISK)


def unknown_route(error: PistageError) -> str:
    """Return the method and path of a request whose route the master does not have, or "" for any other error."""
    is_unknown = error.code is Code.NOT_FOUND and error.message.endswith(": Not Found")
    return error.message.removesuffix(": Not Found") if is_unknown else ""


def is_unknown_key(error: PistageError, key: str) -> bool:
    """Return whether a master has rejected `key` in a request's body."""
    return error.message == f"{key}: there is no such key"


def is_unknown_secret(error: PistageError, name: str) -> bool:
    """Return whether a master has no secret `name`."""
    return error.message == f"no secret {stable_repr(name)}"


def actor_name(name: str) -> str:
    """Return a user's name for display, or a description if the caller had no user account."""
    return _IDENTITIES.get(name, name)


def _placeholder_values(found: re.Match[str], template_group: int, names: list[str]) -> dict[str, str]:
    """Return the text to display for each placeholder. The placeholders' groups directly follow `template_group`."""
    values = {name: found[group] for group, name in enumerate(names, start=template_group + 1)}
    if "users" in values:
        values["users"] = ", ".join(map(actor_name, values["users"].split(", ")))
    return values


@cache
def _compiled(initial: str) -> tuple[re.Pattern[str], dict[int, tuple[str, list[str]]]]:
    """Compile a regular expression that recognizes stored messages which need rewording for display.

    `WORDINGS` pairs each stored message template with the wording that users should see. The expression covers the
    templates that can start with the character `initial`, with one capture group for each.

    Return the expression, and a mapping from each group's number to the display wording and the names of the template's
    placeholders. For example, "no receiver {name}" and "no forge {name}" would get the groups 1 and 3, and their
    placeholders the groups 2 and 4.
    """
    alternatives = []
    wordings_by_group = {}
    group = 1
    for stored, shown in WORDINGS:
        can_match = stored[0] in {initial, "{"}  # a placeholder at the start may match any character
        if not can_match:
            continue
        literals, names = _split_template(stored)
        alternatives.append(_template_pattern(literals, names))
        wordings_by_group[group] = (shown or stored, names)
        group += 1 + len(names)  # one group for the whole template, and one for each placeholder
    return re.compile("|".join(alternatives), re.DOTALL), wordings_by_group


def _split_template(template: str) -> tuple[list[str], list[str]]:
    """Split a template into the literal texts around its placeholders, and the placeholders' names.

    There is always one more literal than there are names: "no forge {name}" gives `["no forge ", ""]` and `["name"]`.
    """
    literals = []
    names = []
    for literal, name, _, _ in Formatter().parse(template):
        literals.append(literal)
        if name:
            names.append(name)
    ends_with_placeholder = len(literals) == len(names)
    if ends_with_placeholder:
        literals.append("")
    return literals, names


def _template_pattern(literals: list[str], names: list[str]) -> str:
    """Return the regular expression of one template, given the results of `_split_template`."""
    escaped = [re.escape(literal) for literal in literals]
    if "reason" not in names:  # the template must reach to the end of the string or of a clause
        escaped[-1] += rf"(?=\Z|{_SEPARATOR})"
    leading_text, *following_texts = escaped
    # Each placeholder and the text after it form an atomic group, so a failure cannot backtrack into an earlier one.
    atomic_groups = (
        f"(?>({_PLACEHOLDERS[name.rstrip(digits)]}){following_text})"
        for name, following_text in zip(names, following_texts, strict=True)
    )
    return f"({leading_text}{''.join(atomic_groups)})"
