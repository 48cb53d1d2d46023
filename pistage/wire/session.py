"""The session protocol between an agent and the leader.

A message is a frozen value with a `kind`. On the session's socket each WebSocket message is one msgpack list:
`[kind, fields]`, but an `OutputFrame` is `["log", attempt, step, stream, offset, at, codec, data]`, so that its bytes
are copied once. `PROTOCOL` is raised when a meaning changes; both ends refuse what they do not speak.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import StrEnum
from typing import Annotated, Any, Final

from msgspec import Meta

from pistage.core import codec, limits
from pistage.core.attempt_events import AttemptEvent
from pistage.core.model import INSTANT_MAX, AgentInfo, HoldOutcome, Instant
from pistage.core.plans.git import GitFacts
from pistage.core.plans.plan import Network, Task, Volume
from pistage.core.plans.scheduled_time import ScheduledTime
from pistage.core.runtimes import PullPolicy
from pistage.errors import Code, PistageError
from pistage.value import Frozen, Hidden, Tagged, field
from pistage.wire.codecs import Codec, compress, decompress
from pistage.wire.packing import pack_value, pack_with_bytes, unpack_value
from pistage.wire.secrets import RegistryLogin

PROTOCOL: Final = 2
#: The refusal of an agent whose runtime is not open yet, and has reported no fault.
STARTING: Final = "the agent is starting"
#: The refusal of an agent that is about to exit. After any other, it comes back.
STOPPING: Final = "the agent is stopping"


# --- agent -> master -------------------------------------------------------------------------------------


class HeldAttempt(Frozen):
    """An attempt in the agent's journal whose end is not acknowledged yet."""

    attempt_id: str
    run_id: str
    fence: int


class Hello(Tagged, tag="hello"):
    """The agent's first message: who it is and what it still holds."""

    protocol: int = PROTOCOL
    info: AgentInfo
    held: tuple[HeldAttempt, ...] = ()
    is_leaving: bool = False  # it finishes its work and accepts no more
    refusal: str = ""  # and why


class AgentHeartbeat(Tagged, tag="heartbeat"):
    """Sent every `heartbeat_s` of the Welcome. An answer renews the lease from the time when the heartbeat was sent."""

    number: int
    clock_offset_ms: int | None = None  # how far its machine's clock is ahead of the masters' time, once it knows
    is_idle: bool = False  # for its `exit_when_idle`: it asks to be retired


class Leaving(Tagged, tag="leaving"):
    """The agent accepts no more work, until it says hello again. It may stop when its work is done."""

    reason: str = ""


class EventReport(Tagged, tag="report"):
    """Events in order; `number` rises by one with each report of a session and comes back in `Reported`."""

    number: int
    events: Annotated[tuple[AttemptEvent, ...], Meta(max_length=limits.REPORT_BATCH_MAX)]


class OutputFrame(Frozen):
    """Bytes of one stream (1 stdout, 2 stderr) of one step, starting at byte `offset` of that stream.

    `at` is when the agent read them, milliseconds UTC. At most `limits.FRAME_BYTES_MAX` bytes; on the way they may be
    compressed, by a codec of the Welcome.
    """

    attempt_id: str
    step: str
    stream: int
    offset: int
    at: int
    data: bytes


class GapReason(StrEnum):
    """Why output is missing."""

    LIMIT = "limit"  # more was printed than is kept
    ENGINE = "engine"  # the agent or its engine was away, or had no room, while the command ran
    LOST = "lost"  # the masters that had it are gone


class OutputGap(Tagged, tag="log_gap"):
    """`length` bytes of a stream from byte `offset` on are missing for good; 0 if the agent does not know how many.

    A gap is part of the stream like a frame: the next frame begins at `offset + length`.
    """

    attempt_id: str
    step: str
    stream: int
    offset: int
    length: int
    at: int
    reason: GapReason

    @property
    def data(self) -> bytes:
        """No bytes: for code that handles frames and gaps alike."""
        return b""


# --- master -> agent -------------------------------------------------------------------------------------


class HeldVerdict(Frozen):
    """What to do with a held attempt: continue, or stop it and remove its objects."""

    attempt_id: str
    is_kept: bool
    reason: str = ""


class Welcome(Tagged, tag="welcome"):
    """The master's answer to Hello. `live_runs` are the runs whose networks and volumes this agent must keep."""

    protocol: int = PROTOCOL
    cluster_id: str
    epoch: int
    heartbeat_s: float
    lease_s: float
    codecs: tuple[int, ...] = (0,)  # that the agent may use for frames, see `wire.codecs`
    verdicts: tuple[HeldVerdict, ...] = ()
    live_runs: tuple[str, ...] = ()
    heard_at: Instant | None = None  # when the hello arrived and when this was sent, by the masters' time
    answered_at: Instant | None = None
    name: str = ""  # by which the masters know the agent
    note: str = ""  # for the agent's log: what it has claimed and is not granted


class HeartbeatAck(Tagged, tag="heartbeat_ack"):
    """The answer to heartbeat `number`, sent only while a quorum follows this master."""

    number: int
    heard_at: Instant | None = None  # by the masters' time
    answered_at: Instant | None = None


class StoredFiles(Frozen):
    """Files on the masters' disks, and their directory below the workspace; with "" they go where they came from."""

    directory: str
    bundle: str


class Assign(Tagged, tag="assign"):
    """Execute `task` as attempt `attempt_id`. A repeat for an attempt the agent has is answered with its events.

    An agent refuses it if a field that it does not know, at any depth, is not empty. So new fields default to empty.
    """

    attempt_id: str
    fence: int
    run_id: str
    run_number: int
    run_name: str
    number: int  # the attempt's number in its task, from 1
    cluster_id: str
    task: Task
    networks: tuple[Network, ...] = ()
    volumes: tuple[Volume, ...] = ()
    scheduled_at: Instant | None = None  # the nominal time of a scheduled run, milliseconds UTC
    matrix: Mapping[str, str] = field(default_factory=dict)  # the values of a leg, by name
    masks: tuple[str, ...] = ()  # secrets to mask in the output, in all their usual encodings
    files: tuple[StoredFiles, ...] = ()  # to put into the workspace before the first step, in this order
    registries: tuple[str, ...] = ()  # those of its images for which the masters keep a login
    git: GitFacts | None = None  # of a run of a commit
    run_url: str = ""  # the page of the run
    scheduled: ScheduledTime | None = None
    keeps_service_logs: bool = False  # all masters take output under the ids of services
    shows_pulls: bool = False  # all masters take `AttemptWaits.is_pull`
    records_images: bool = False  # all masters take `ImageResolved`
    is_traced: bool = False  # the leader exports the spans of its steps


class UnknownAssign(Tagged, tag="assign"):
    """What is read of an `Assign` with a `part` that this version does not know."""

    attempt_id: str
    fence: int
    part: str


class Cancel(Tagged, tag="cancel"):
    """Stop the attempt: stop signal, grace period, kill. A `Finished` follows once its processes are certainly gone.

    Its cleanup steps may take `cleanup_s` from then on. If several messages come, the shortest time counts.
    """

    attempt_id: str
    reason: str
    cleanup_s: float = limits.CLEANUP_S


class Evict(Tagged, tag="evict"):
    """Stop the attempt like `Cancel`, but report it as lost, so that it is retried on another agent."""

    attempt_id: str
    reason: str


class Recall(Tagged, tag="recall"):
    """Give the attempt back if it still has no place. Only for an agent with `Feature.RECALLS`."""

    attempt_id: str


class EndHold(Tagged, tag="end_hold"):
    """End the hold `number` of a failed step like this, for the person `by`. A `HoldEnded` follows."""

    attempt_id: str
    number: int
    outcome: HoldOutcome
    by: str = ""


class ShellTerminal(Frozen):
    """The terminal of a shell: its size at first, and its value of TERM."""

    rows: int
    columns: int
    name: str


class OpenShell(Tagged, tag="open_shell"):
    """Run `command`, else a shell, beside a step. The agent connects to this master once more, for its frames alone."""

    shell_id: str
    attempt_id: str
    step: str
    by: str
    command: tuple[str, ...] = ()
    terminal: ShellTerminal | None = None


class Reported(Tagged, tag="reported"):
    """The events of report `number` are committed. `refused` attempts have a stale fence: stop and remove them."""

    number: int
    refused: tuple[str, ...] = ()
    digests: tuple[tuple[str, str, str], ...] = ()  # attempt, name and digest for each shared `ImageResolved`


class OutputAck(Tagged, tag="log_ack"):
    """The stream is durable up to byte `length`, except for the `missing` bytes of its gaps.

    `is_gap`: the last frame began beyond `length`, so send again from there. `is_full`: the limit is reached, and only
    the end of the stream is still kept: send an OutputGap with reason `limit`, then at most `limits.LOG_TAIL_BYTES_MAX`
    bytes.
    """

    attempt_id: str
    step: str
    stream: int
    length: int
    missing: int = 0
    is_gap: bool = False
    is_full: bool = False


class OutputRefused(Tagged, tag="log_refused"):
    """The master cannot store this stream now, for example because its disk is full. The agent waits and tries again.

    With `is_final` it never will, because the attempt does not belong to the agent: the step ends with this reason.
    """

    attempt_id: str
    step: str
    stream: int
    reason: str
    is_final: bool = False


class Release(Tagged, tag="release"):
    """The run has ended: remove its networks, volumes and other objects."""

    run_id: str


class AskImages(Tagged, tag="ask_images"):
    """Which images do these names stand for? Only for an agent with `Feature.REUSE`, which answers with `ImageIds`."""

    question: str
    names: tuple[str, ...]
    policies: Mapping[str, PullPolicy] = field(default_factory=dict)  # those that the task sets, by name
    tags: tuple[str, ...] = ()  # the names that are known to be in a registry, even if the agent lacks them
    logins: Hidden[Mapping[str, RegistryLogin]] = field(default_factory=dict)  # by name, for this question only


class ImageIds(Tagged, tag="image_ids"):
    """The images that a task would get, by name, as in `ObservedInputs`; None if the runtime cannot be asked now."""

    question: str
    runtime: str
    ids: Mapping[str, str] | None
    problems: Mapping[str, str] = field(default_factory=dict)  # by name: why its registry gave no digest


class Goodbye(Tagged, tag="goodbye"):
    """The sender ends the session and says why. The agent connects to `leader` next, if one is named."""

    reason: str
    leader: str = ""  # the URL of the leader
    is_taken: bool = False  # another process has the agent's id: this one needs another id
    is_final: bool = False  # the agent is retired: it removes what it has, and exits


ToMaster = Hello | AgentHeartbeat | Leaving | EventReport | OutputFrame | OutputGap | ImageIds | Goodbye
ToAgent = (
    Welcome
    | HeartbeatAck
    | Assign
    | UnknownAssign
    | Cancel
    | Evict
    | Recall
    | EndHold
    | OpenShell
    | Reported
    | OutputAck
    | OutputRefused
    | Release
    | AskImages
    | Goodbye
)

_MESSAGES: Mapping[str, type[Any]] = {
    "hello": Hello,
    "heartbeat": AgentHeartbeat,
    "leaving": Leaving,
    "report": EventReport,
    "log_gap": OutputGap,
    "welcome": Welcome,
    "heartbeat_ack": HeartbeatAck,
    "cancel": Cancel,
    "evict": Evict,
    "recall": Recall,
    "end_hold": EndHold,
    "open_shell": OpenShell,
    "reported": Reported,
    "log_ack": OutputAck,
    "log_refused": OutputRefused,
    "release": Release,
    "ask_images": AskImages,
    "image_ids": ImageIds,
    "goodbye": Goodbye,
}


def pack_message(message: ToMaster | ToAgent, log_codec: Codec = Codec.RAW) -> bytes:
    """A message as one WebSocket message. `log_codec` compresses the bytes of an OutputFrame."""
    if isinstance(message, OutputFrame):
        header = ("log", message.attempt_id, message.step, message.stream, message.offset, message.at, int(log_codec))
        return pack_with_bytes(header, compress(log_codec, message.data))
    return pack_value([message.kind, codec.to_plain(type(message), message)])


def unpack_message(raw: bytes) -> ToMaster | ToAgent:
    """The message in `raw`. PistageError `invalid` for anything else."""
    match unpack_value(raw):
        case ["log", str(attempt), str(step), 1 | 2 as stream, int(offset), int(at), int(packed_by), bytes(packed)]:
            data = decompress(packed_by, packed, limits.FRAME_BYTES_MAX)
            return _checked(OutputFrame(attempt_id=attempt, step=step, stream=stream, offset=offset, at=at, data=data))
        case ["assign", {"attempt_id": str(), "fence": int()} as fields]:
            return _assign_in(fields)
        case [str(kind), dict(fields)] if kind in _MESSAGES:
            message: ToMaster | ToAgent = codec.from_plain(_MESSAGES[kind], fields)
            return _checked(message) if isinstance(message, OutputGap) else message
        case _:
            raise PistageError(Code.INVALID, "not a message of the session protocol")


def _assign_in(fields: dict[str, Any]) -> Assign | UnknownAssign:
    try:
        assign: Assign = codec.from_plain(Assign, fields)
        part = next(_left_out(fields, codec.to_plain(Assign, assign)), None)
    except PistageError as error:  # such as a new value of a known field
        part = error.message
    return assign if part is None else UnknownAssign(attempt_id=fields["attempt_id"], fence=fields["fence"], part=part)


def _left_out(sent: Any, read: Any) -> Iterator[str]:
    """The names of the fields that say something in what was sent, and were not read."""
    if isinstance(sent, dict):
        for name, value in sent.items():
            if name in read:
                yield from _left_out(value, read[name])
            elif value:
                yield name
    elif isinstance(sent, list):
        for one, other in zip(sent, read, strict=True):
            yield from _left_out(one, other)


def _checked(message: OutputFrame | OutputGap) -> OutputFrame | OutputGap:
    # Only values that the index of output and the dates of readers can hold. `type`, since True would pass for 1.
    step, numbers = message.step, (message.stream, message.offset, message.at)
    is_step = step.isascii() and step.isdigit() and step[0] != "0" and len(step) <= len(str(limits.PLAN_STEPS_MAX))
    is_step = is_step and int(step) <= limits.PLAN_STEPS_MAX + limits.SERVICES_MAX
    is_placed = 0 <= message.offset < 1 << 53 and 0 <= message.at <= INSTANT_MAX and message.stream in {1, 2}
    is_placed = is_placed and all(type(number) is int for number in numbers)
    if isinstance(message, OutputGap):
        is_placed = is_placed and 0 <= message.length < 1 << 53
    if not (is_step and is_placed):
        raise PistageError(Code.INVALID, "not a frame of output: its step, stream, offset or time is out of range")
    return message
