"""The session protocol between an agent and the leader.

A message is a frozen value with a `kind`. Each WebSocket message is one msgpack list, `[kind, fields]`. The exception
is `OutputFrame`, which is `["log", attempt, step, stream, offset, at, codec, data]` so that its data is copied only
once. `PROTOCOL` is incremented when a meaning changes, and both ends reject versions that they do not support.

An attempt is one execution of a task on an agent. Its `fence` is a fencing token: a number by which the masters
recognize and reject messages about an attempt that they have already replaced.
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
from pistage.core.plans.splits import Rerun
from pistage.core.runtimes import PullPolicy
from pistage.core.sparse import to_sparse
from pistage.errors import Code, PistageError
from pistage.value import Frozen, Hidden, Tagged, field
from pistage.wire.codecs import Codec, compress, decompress
from pistage.wire.packing import pack_value, pack_with_bytes, unpack_value
from pistage.wire.secrets import RegistryLogin

PROTOCOL: Final = 2
#: In this request header, an agent names a master that it cannot reach. If that master is the leader, a follower relays
#: the agent's session to it.
RELAY_HEADER: Final = "Pistage-Relay"
#: The reason that an agent gives for declining work while its runtime is opening without errors.
STARTING: Final = "the agent is starting"
#: The reason that an agent gives for declining work when it is about to exit. Any other reason is temporary.
STOPPING: Final = "the agent is stopping"
_LOG_BYTES_LIMIT: Final = 1 << 53  # offsets and lengths in a log must be below this


# --- agent -> master -------------------------------------------------------------------------------------


class HeldAttempt(Frozen):
    """An attempt that an agent still has on record, because the masters have not yet acknowledged that it finished."""

    attempt_id: str
    run_id: str
    fence: int


class Hello(Tagged, tag="hello"):
    """The first message that an agent sends after connecting to a master.

    The message identifies the agent, and lists the task attempts that the agent still has on record.
    """

    protocol: int = PROTOCOL
    info: AgentInfo
    held: tuple[HeldAttempt, ...] = ()
    is_leaving: bool = False  # whether it is draining: it finishes its work and accepts no more
    refusal: str = ""  # why it accepts no work
    config_file: str = ""  # the file in which an operator can change its permissions, if there is one


class AgentHeartbeat(Tagged, tag="heartbeat"):
    """The agent's heartbeat, sent every `Welcome.heartbeat_s`.

    An acknowledgment renews the agent's lease, measured from the time at which the heartbeat was sent.
    """

    number: int
    clock_offset_ms: int | None = None  # how far the agent's clock is ahead of the masters' time, if known
    is_idle: bool = False  # whether it asks to be retired because of `exit_when_idle`


class Leaving(Tagged, tag="leaving"):
    """The agent's announcement that it accepts no more work until its next `Hello`. It may exit once it is idle."""

    reason: str = ""


class EventReport(Tagged, tag="report"):
    """An ordered batch of attempt events from an agent.

    `number` increases by one with each report in a session, and is echoed in `Reported`.
    """

    number: int
    events: Annotated[tuple[AttemptEvent, ...], Meta(max_length=limits.REPORT_BATCH_MAX)]


class OutputFrame(Frozen):
    """A chunk of a step's log output that an agent sends to a master.

    The chunk starts at byte `offset` of `stream` (1 is stdout, 2 is stderr). `at` is the time at which the agent read
    the output, in UTC milliseconds.

    `data` has at most `limits.FRAME_BYTES_MAX` bytes. It may be compressed in transit, in a format that the master
    listed in its `Welcome` message.
    """

    attempt_id: str
    step: str
    stream: int
    offset: int
    at: int
    data: bytes


class GapReason(StrEnum):
    """The reason why part of a step's log is missing."""

    LIMIT = "limit"  # the step exceeded the log size limit
    ENGINE = "engine"  # the agent or its engine was down or out of space while the command ran
    LOST = "lost"  # the masters that stored it are gone


class OutputGap(Tagged, tag="log_gap"):
    """An agent's report that `length` bytes of a step's log output, starting at `offset`, are permanently missing.

    `length` is 0 if the agent does not know it.

    The missing bytes count toward the stream's offsets, so the next chunk of output starts at `offset + length`.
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
        """Return empty bytes, so that a report of missing output can be handled like a chunk of output
        (`OutputFrame`).
        """
        return b""


# --- master -> agent -------------------------------------------------------------------------------------


class HeldVerdict(Frozen):
    """The leader's decision on whether an agent continues a task attempt that the agent still has on record.

    If `is_kept` is false, the agent must stop the attempt and clean up.
    """

    attempt_id: str
    is_kept: bool
    reason: str = ""


class Welcome(Tagged, tag="welcome"):
    """A master's response to the first message (`Hello`) of an agent that has connected.

    The response sets the session's parameters, such as the heartbeat interval. `live_runs` lists the runs whose
    container networks and volumes the agent must not remove.
    """

    protocol: int = PROTOCOL
    cluster_id: str
    epoch: int  # grows whenever the agent restarts or returns after it was lost, which invalidates older assignments
    heartbeat_s: float
    lease_s: float
    codecs: tuple[int, ...] = (0,)  # the codecs that the agent may use for frames; see `wire.codecs`
    verdicts: tuple[HeldVerdict, ...] = ()
    live_runs: tuple[str, ...] = ()
    # When the hello arrived, by the masters' clock; `answered_at` is when this response was sent.
    heard_at: Instant | None = None
    answered_at: Instant | None = None
    name: str = ""  # the name under which the masters know the agent
    note: str = ""  # a message for the agent's log about labels that it declared but was not granted


class HeartbeatAck(Tagged, tag="heartbeat_ack"):
    """The leader's acknowledgment of an agent's heartbeat, which `number` identifies.

    A master sends this message only while a majority of the masters recognizes it as the leader.
    """

    number: int
    heard_at: Instant | None = None  # when the heartbeat arrived, by the masters' clock
    answered_at: Instant | None = None


class StoredFiles(Frozen):
    """Stored files, such as an artifact, that an agent must extract into a task's workspace.

    `bundle` is the digest that identifies the files on the masters. `directory` is the subdirectory to extract them to,
    or "" for their original location. `source` is `TASK.ARTIFACT` for another task's artifact that has no directory.

    If that task is a matrix, each of its jobs sends its own files to the same location. Suppose that the receiving job
    has `os: linux`. The sending job with `os: linux` is then its counterpart, and the job with `os: macos` is foreign.
    """

    directory: str
    bundle: str
    source: str = ""
    job: str = ""  # with `source`, the matrix job that stored the files
    is_counterpart: bool = False  # the counterpart's files take precedence over those of other jobs
    is_foreign: bool = False  # a file of a foreign job is restored only if all foreign jobs have it
    alias: str = ""  # the path that `directory` had up to 0.5.0, if the task still uses it; the agent creates a link


class Assign(Tagged, tag="assign"):
    """The leader's request to an agent to run `task` as the attempt `attempt_id`.

    If the agent already knows this attempt, it responds by reporting the attempt's events.

    Any field added to this message, at any depth, must default to an empty value. An older agent rejects an assignment
    in which a field that it does not know is non-empty.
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
    used_volumes: tuple[str, ...] | None = None  # the volumes that must exist already; None from older masters
    scheduled_at: Instant | None = None  # the nominal time of a scheduled run, milliseconds UTC
    matrix: Mapping[str, str] = field(default_factory=dict)  # the values of a matrix job, by name
    masks: tuple[str, ...] = ()  # secrets to mask in the logs, in all their common encodings
    files: tuple[StoredFiles, ...] = ()  # extracted into the workspace, in order, before the first step
    registries: tuple[str, ...] = ()  # the registries that the task can pull from, and for which a login is stored
    git: GitFacts | None = None  # the Git context, if the run has one
    run_url: str = ""  # the URL of the run's page
    scheduled: ScheduledTime | None = None
    keeps_service_logs: bool = False  # whether all masters accept logs of services
    shows_pulls: bool = False  # whether all masters accept `AttemptWaits.is_pull`
    records_images: bool = False  # whether all masters accept `ImageResolved`
    is_traced: bool = False  # whether the leader exports spans for the steps
    is_trusted: bool = False  # whether the run is known to be trusted; older masters never set it
    layer_cache: str = ""  # a digest of the cache owner, if the task's builds use a layer cache on the agent
    image_owner: str = ""  # a digest of the project and the run's trust, if the task may make or use an unpushed image
    stores_layers: bool = False  # whether the masters store the layers of the task's builds
    stores_images: bool = False  # whether the masters store the task's unpushed images, which another task may use
    needs_runnable_image: bool = False  # whether another task starts a container from this task's output `image`
    stores_checkout_as: str = ""  # the name of the artifact in which to store the checkout, if a rollback may need it
    stored_checkout: str = ""  # the bundle from which a task of a rollback takes its checkout
    earlier_digests: Mapping[str, str] = field(default_factory=dict)  # for a rollback: what its release ran, by image
    is_probe: bool = False  # the task tests a condition: its exit code 75 means "not yet", and is not a failure
    rerun: Rerun | None = None  # sent only by masters of 0.5.0, and ignored

    @property
    def numbered_volumes(self) -> Iterator[tuple[int, Volume]]:
        """Yield each volume with the number that identifies it in the run.

        A pipeline can call another pipeline once for each item of a list, and each item has its own volumes. With two
        volumes, the tasks of item 0 get the numbers 0 and 1, and those of item 1 get 2 and 3.
        """
        return enumerate(self.volumes, self.task.item * len(self.volumes))

    @property
    def numbered_networks(self) -> Iterator[tuple[int, Network]]:
        """Yield each network with its number, as `numbered_volumes` does."""
        return enumerate(self.networks, self.task.item * len(self.networks))


class UnknownAssign(Tagged, tag="assign"):
    """A task assignment (`Assign`) that this agent cannot run, because it has a field that this version of Pistage does
    not understand.

    `part` names that field.
    """

    attempt_id: str
    fence: int
    part: str


class Cancel(Tagged, tag="cancel"):
    """The leader's request to an agent to stop a task attempt.

    The agent sends the attempt's processes a stop signal, and kills them after a grace period. The agent reports
    `Finished` once the processes are certainly gone.

    `cleanup_s` is the number of seconds that the task's cleanup steps may still take. If several requests arrive, the
    shortest limit applies.
    """

    attempt_id: str
    reason: str
    cleanup_s: float = limits.CLEANUP_S


class Evict(Tagged, tag="evict"):
    """The leader's request to an agent to stop an attempt so that it can be retried on another agent.

    It works like `Cancel`, except that the attempt is reported as lost.
    """

    attempt_id: str
    reason: str


class Recall(Tagged, tag="recall"):
    """The leader's request to an agent to give back a task attempt that has not been able to start yet.

    An example is an attempt whose Kubernetes pod is still pending. Only agents that support `Feature.RECALLS` receive
    this message.
    """

    attempt_id: str


class EndHold(Tagged, tag="end_hold"):
    """The leader's request to an agent to end the debugging pause of a failed step.

    `number` identifies the pause within the attempt, `outcome` is what happens to the step, and `by` is the user who
    decided that. The agent confirms with `HoldEnded`.
    """

    attempt_id: str
    number: int
    outcome: HoldOutcome
    by: str = ""


class ShellTerminal(Frozen):
    """The terminal of a debug shell: its initial size, and its `TERM` value in `name`."""

    rows: int
    columns: int
    name: str


class OpenShell(Tagged, tag="open_shell"):
    """A master's request to an agent to open a debug shell in a step's environment, or to run `command` there if given.

    The agent opens a separate connection to this master for the shell's input and output.
    """

    shell_id: str
    attempt_id: str
    step: str
    by: str
    command: tuple[str, ...] = ()
    terminal: ShellTerminal | None = None


class Reported(Tagged, tag="reported"):
    """The leader's acknowledgment that it has committed a batch of attempt events that an agent reported.

    `number` identifies the agent's `EventReport`. `refused` lists the attempts whose events were rejected because their
    fencing token is out of date. The agent must stop and remove those attempts.
    """

    number: int
    refused: tuple[str, ...] = ()
    # (attempt id, image name, recorded digest) for each `ImageResolved` event with `is_shared`.
    digests: tuple[tuple[str, str, str], ...] = ()


class OutputAck(Tagged, tag="log_ack"):
    """A master's acknowledgment to an agent that a step's stdout or stderr is stored up to byte `length`.

    `missing` is the number of those bytes that the agent reported as lost.

    If `is_gap` is set, the agent's latest chunk of output started beyond `length`, so the agent must resend from
    `length`.

    If `is_full` is set, the log has reached its size limit, and only the final part of the output will still be stored.
    The agent must then send an `OutputGap` with reason `limit` for the skipped output, followed by at most
    `limits.LOG_TAIL_BYTES_MAX` bytes.
    """

    attempt_id: str
    step: str
    stream: int
    length: int
    missing: int = 0
    is_gap: bool = False
    is_full: bool = False


class OutputRefused(Tagged, tag="log_refused"):
    """A master's report to an agent that it cannot store a step's log output, for example because its disk is full.

    The agent normally retries later.

    `is_final` means that the attempt is not assigned to this agent. The step then ends with `reason`.
    """

    attempt_id: str
    step: str
    stream: int
    reason: str
    is_final: bool = False


class Release(Tagged, tag="release"):
    """The leader's request to remove a finished run's networks, volumes and other objects."""

    run_id: str


class AskImages(Tagged, tag="ask_images"):
    """The leader's request to an agent to resolve container image names to image ids, which the leader needs to decide
    whether a task can reuse an earlier result.

    The agent responds with `ImageIds`.

    It is only sent to agents with `Feature.REUSE`.
    """

    question: str
    names: tuple[str, ...]
    # The pull policies that the task sets, by image name.
    policies: Mapping[str, PullPolicy] = field(default_factory=dict)
    tags: tuple[str, ...] = ()  # names known to be in a registry, even if the agent lacks the image
    logins: Hidden[Mapping[str, RegistryLogin]] = field(default_factory=dict)  # by image name, for this request only


class ImageIds(Tagged, tag="image_ids"):
    """An agent's response to the leader's request to resolve container image names to ids (`AskImages`).

    `ids` maps each name to the id of the image that a task would get on this agent. The ids have the same format as in
    `ObservedInputs`. `ids` is None if the agent's container runtime is currently unavailable.
    """

    question: str
    runtime: str
    ids: Mapping[str, str] | None
    problems: Mapping[str, str] = field(default_factory=dict)  # image name -> why its registry returned no digest


class Goodbye(Tagged, tag="goodbye"):
    """A message from either side that ends the session with a reason. The agent reconnects to `leader` if it is set."""

    reason: str
    leader: str = ""  # the URL of the leader
    is_taken: bool = False  # another process has this agent's id, so it needs a new one
    is_final: bool = False  # the agent is retired and must clean up and exit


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
    """Serialize a session message for the WebSocket. `log_codec` compresses the data of an `OutputFrame`."""
    if isinstance(message, OutputFrame):
        header = ("log", message.attempt_id, message.step, message.stream, message.offset, message.at, int(log_codec))
        return pack_with_bytes(header, compress(log_codec, message.data))
    if isinstance(message, Assign):
        return pack_value([message.kind, to_sparse(message)])
    return pack_value([message.kind, codec.to_plain(type(message), message)])


def unpack_message(raw: bytes) -> ToMaster | ToAgent:
    """Deserialize a session message. Raise `PistageError` (`invalid`) if it is malformed."""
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
    """Decode an assignment, or return an `UnknownAssign` that names the first part that this version cannot read."""
    try:
        assign: Assign = codec.from_plain(Assign, fields)
        part = next(_unknown_fields(fields, codec.to_plain(Assign, assign)), None)
    except PistageError as error:  # for example, a new value in a known field
        part = error.message
    return assign if part is None else UnknownAssign(attempt_id=fields["attempt_id"], fence=fields["fence"], part=part)


def _unknown_fields(sent: Any, read: Any) -> Iterator[str]:
    """Yield the names of the fields in a received message that this version of Pistage does not know.

    `sent` is the raw message, and `read` is the same message after decoding, which drops unknown fields. The two are
    compared at every level of nesting. Unknown fields with empty values are ignored.
    """
    if isinstance(sent, dict):
        for name, value in sent.items():
            if name in read:
                yield from _unknown_fields(value, read[name])
            elif value:
                yield name
    elif isinstance(sent, list):
        for one, other in zip(sent, read, strict=True):
            yield from _unknown_fields(one, other)


def _checked(message: OutputFrame | OutputGap) -> OutputFrame | OutputGap:
    """Return the message, or raise `PistageError` if a value is too large to be stored or shown as a date."""
    if not (_is_step_id(message.step) and _has_numbers_in_range(message)):
        raise PistageError(Code.INVALID, "invalid log frame: its step, stream, offset or time is out of range")
    return message


def _is_step_id(text: str) -> bool:
    """Return whether `text` is a decimal number without leading zeros that can identify a step or a service."""
    if not (text.isascii() and text.isdigit()) or text[0] == "0":
        return False
    if len(text) > len(str(limits.PLAN_STEPS_MAX)):  # checked first, because `int` raises for a very long number
        return False
    return int(text) <= limits.PLAN_STEPS_MAX + limits.SERVICES_MAX


def _has_numbers_in_range(message: OutputFrame | OutputGap) -> bool:
    numbers = (message.stream, message.offset, message.at)
    if not all(type(number) is int for number in numbers):  # `isinstance` would accept True as 1
        return False
    if isinstance(message, OutputGap) and not 0 <= message.length < _LOG_BYTES_LIMIT:
        return False
    return 0 <= message.offset < _LOG_BYTES_LIMIT and 0 <= message.at <= INSTANT_MAX and message.stream in {1, 2}
