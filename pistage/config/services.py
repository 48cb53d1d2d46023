"""The settings of masters and agents."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from ipaddress import IPv4Network
from pathlib import Path
from typing import Annotated, Any, Literal, Self
from urllib.parse import urlsplit

from msgspec import Meta

from pistage.config.addresses import DEFAULT_PORT, DEFAULT_SERVER, is_loopback
from pistage.config.texts import absolute_path, as_list, expand_home
from pistage.core.access import Role
from pistage.core.limits import LEASE_MAX_S
from pistage.core.plans.registries import registry_host
from pistage.core.runtimes import RuntimeName
from pistage.core.values.documents import read_tree
from pistage.core.values.durations import seconds_of
from pistage.core.values.nodes import UnreadableError, text_values
from pistage.errors import Code, PistageError
from pistage.validation import AfterValidator, BeforeValidator, InvalidValueError, Model
from pistage.value import Hidden, field

_SIZE = re.compile(r"(?P<number>\d+(?:\.\d+)?)\s*(?P<unit>[KMGT]?)(?P<binary>i?)B?", re.IGNORECASE)
#: A URL to which a path can be added: no user, query or fragment, and nothing that would need an escape.
_BASE_URL = re.compile(r"https?://(?:[\w.-]+|\[[0-9a-fA-F:.]+\])(?::\d{1,5})?(?:/[\w~%-][\w.~%-]*)*/?", re.ASCII)
_BLANKS_BEFORE_UNIT = re.compile(r"\s+(?=[a-z])")


def _as_mapping(value: object) -> object:
    if isinstance(value, str):
        value = _as_document(value) if value.lstrip().startswith("{") else as_list(value)
    if isinstance(value, list | tuple):
        pairs = (str(item).partition("=") for item in value)
        return {key.strip(): text.strip() if equals else "true" for key, equals, text in pairs}
    if isinstance(value, dict):  # a label without a value means true, as in a flag
        return {key: "true" if text is None else text for key, text in value.items()}
    return value


def _as_bytes(value: object) -> object:
    """ "512Mi", "2g", "1.5 GiB" -> bytes. Units are powers of 1024, as everywhere."""
    if isinstance(value, str) and (match := _SIZE.fullmatch(value.strip())):
        return int(float(match["number"]) * 1024 ** " KMGT".index(match["unit"].upper() or " "))
    return value


def _as_seconds(value: object) -> object:
    """ "90s", "1h30m", "5 m" -> seconds, read as in definitions; anything else is left as it is."""
    if not isinstance(value, str):
        return value
    seconds = seconds_of(_BLANKS_BEFORE_UNIT.sub("", value.strip()))
    return value if seconds is None else seconds


def _as_words(value: object) -> object:
    return shlex.split(value) if isinstance(value, str) else value  # ValueError where quotes do not end


def _as_document(value: object) -> object:
    """Parse the value of a flag or a variable for a structured key: it is YAML, as in a file."""
    if not isinstance(value, str):
        return value
    try:
        node = read_tree(value).root
    except UnreadableError as error:
        raise ValueError(f"{error.message}: {error.hint}") from None
    return None if node is None else text_values(node)


def _checked_url(value: str) -> str:
    parts = urlsplit(value)  # ValueError for a host that is none
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError("expected http://HOST/PATH or https://HOST/PATH")
    return value


def _checked_url_if_set(value: str) -> str:
    return _checked_url(value) if value else value


def _checked_base_url(value: str) -> str:
    if not _BASE_URL.fullmatch(value) or urlsplit(value).port == 0:  # ValueError for a port that is none
        raise ValueError("expected https://HOST or https://HOST/PATH, without a query")
    return value


def _checked_public_url(value: str) -> str:
    return value and _checked_base_url(value).removesuffix("/")


def _checked_provider_url(value: str) -> str:
    parts = urlsplit(_checked_base_url(value))
    if parts.scheme != "https" and not is_loopback(parts.hostname or ""):
        raise ValueError("expected https://; http:// is for a provider on loopback alone")
    return value


def _checked_mirrors(value: dict[str, str]) -> dict[str, str]:
    try:
        return {registry_host(registry): _checked_base_url(url) for registry, url in value.items()}
    except PistageError as error:
        raise ValueError(str(error)) from None


def _checked_subnet(value: str) -> str:
    subnet = IPv4Network(value)
    if not 8 <= subnet.prefixlen <= 23 or subnet.is_loopback or not 0 < subnet.network_address.packed[0] < 224:
        raise ValueError("expected a subnet of 512 addresses or more, such as 10.213.0.0/20")
    return str(subnet)


def _as_scopes(value: object) -> object:
    """Providers write scopes with blanks between them."""
    return as_list(",".join(value.split())) if isinstance(value, str) else value


def _of_home_each(value: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(str(expand_home(Path(one))) if one.startswith("~") else one for one in value)


FilePath = Annotated[Path, AfterValidator(expand_home)]
DataPath = Annotated[Path, AfterValidator(absolute_path)]
Strings = Annotated[tuple[str, ...], BeforeValidator(as_list)]
Words = Annotated[tuple[str, ...], BeforeValidator(_as_words)]
Endings = Annotated[tuple[Annotated[str, Meta(pattern=r"^\.?[A-Za-z0-9]{1,10}$")], ...], BeforeValidator(as_list)]
Labels = Annotated[dict[str, str], BeforeValidator(_as_mapping)]
Bytes = Annotated[int, BeforeValidator(_as_bytes), Meta(ge=0)]
Seconds = Annotated[float, BeforeValidator(_as_seconds), Meta(gt=0)]
Wait = Annotated[float, BeforeValidator(_as_seconds), Meta(ge=0)]  # 0: not at all


class _Section(Model, forbid_unknown_fields=True):
    @classmethod
    def resolved(cls, values: Mapping[str, Any], origins: Mapping[str, str]) -> Self:
        """Make the settings; PistageError `usage` names a wrong key and the origin of its value."""
        try:
            return cls.model_validate(values)
        except InvalidValueError as error:
            raise _refusal(cls, error, origins) from None


class Interpretation(_Section):
    """Settings of masters for a language of scripts. Absent keys keep their defaults."""

    image: Annotated[str, Meta(max_length=500)] | None = None
    command: Words | None = None
    endings: Endings | None = None
    installer: Literal["pip", "npm", "none"] | None = None


class Interpreter(_Section):
    """Settings of an agent for a language of scripts: its interpreter, and the source of requirements."""

    command: Words | None = None
    packages: FilePath | None = None
    index: Annotated[str, AfterValidator(_checked_url), Meta(max_length=500)] | None = None


class SingleSignOn(_Section):
    """Settings of masters for a provider of OpenID Connect, and the roles that its groups give."""

    issuer: Annotated[str, AfterValidator(_checked_provider_url), Meta(max_length=500)]
    client_id: Annotated[str, Meta(min_length=1, max_length=500)]
    client_secret_file: FilePath
    groups: dict[str, dict[str, Role]] = field(default_factory=dict)  # by group, by project
    operators: Strings = ()
    label: Annotated[str, Meta(min_length=1, max_length=50)] = "single sign-on"
    scopes: Annotated[tuple[Annotated[str, Meta(pattern=r"^[!-~]+$")], ...], BeforeValidator(_as_scopes)] = (
        "profile",
        "groups",
    )
    name_claim: Annotated[str, Meta(min_length=1)] = "preferred_username"
    groups_claim: Annotated[str, Meta(min_length=1)] = "groups"
    userinfo: bool = True  # whether claims that the ID token lacks are asked for there
    ca: FilePath | None = None


class MasterConfig(_Section):
    """The settings of `pistage serve --role master`. Descriptions appear in the manual."""

    data_dir: Annotated[DataPath, "where raft.db, the state and the logs live"] = Path("/var/lib/pistage/master")
    listen: Annotated[str, "address and port of the one HTTP port"] = f"127.0.0.1:{DEFAULT_PORT}"
    peers: Annotated[Strings, "URLs of the masters that bootstrap the cluster; a single master unless set"] = ()
    bootstrap_expect: Annotated[
        int | None,
        Meta(ge=1, le=9),
        "how many masters bootstrap the cluster; unless set, as many as peers has",
    ] = None
    rejoin: Annotated[
        bool,
        "with an empty data_dir and peers that have a group, join that as after `pistage cluster join`,"
        " instead of refusing to start",
    ] = False
    advertise: Annotated[str, "URL at which the other masters reach this one; that of LISTEN unless set"] = ""
    public_url: Annotated[
        str,
        AfterValidator(_checked_public_url),
        Meta(max_length=500),
        "URL at which people reach the cluster, for links and single sign-on; it may have a path; the same"
        " on every master",
    ] = ""
    election_timeout: Annotated[
        Seconds,
        "masters elect a new leader after one to two times this without contact to the old one",
    ] = 0.6
    log_entries_kept: Annotated[
        int,
        Meta(ge=0),
        "entries of the Raft log that masters keep, in memory too, for lagging masters; fewer if they have"
        " over 2 KiB on average. A master that lags further is sent a snapshot",
    ] = 10_000
    token: Hidden[Annotated[str | None, "the cluster token; prefer token_file"]] = None
    token_file: Annotated[FilePath | None, "file that holds the cluster token"] = None
    cluster_key_file: Annotated[
        FilePath | None,
        "file with the cluster key, which encrypts secrets; `pistage cluster key FILE` writes one; the same"
        " on every master, and on no agent",
    ] = None
    lost_cluster_keys: Annotated[
        Strings,
        "fingerprints of cluster keys that are lost: the master starts without what they encrypted",
    ] = ()
    secret_files: Annotated[
        FilePath | None,
        "directory with files that secrets may be taken from, by `pistage secret set --from file:NAME`",
    ] = None
    secret_variables: Annotated[
        Strings, "variables of this process that secrets may be taken from, by `--from env:NAME`"
    ] = ()
    vault: Annotated[
        str,
        AfterValidator(_checked_url_if_set),
        "URL of a Vault or OpenBao that secrets may be taken from, by `--from vault:MOUNT/PATH#FIELD`",
    ] = ""
    vault_token_file: Annotated[
        FilePath | None,
        "file with the token for it, which the master renews; the file may be replaced at any time",
    ] = None
    vault_ca: Annotated[
        FilePath | None,
        "file with the authority of its certificate; those that the system trusts unless set",
    ] = None
    tls: Annotated[
        Literal["off", "migrate", "on"],
        "`on`: the port speaks TLS, with certificates that the masters make from the cluster key;"
        " `migrate`: TLS and plain HTTP",
    ] = "off"
    tls_cert: Annotated[
        FilePath | None,
        "certificate for browsers, with its chain, in PEM; read again when it changes",
    ] = None
    tls_key: Annotated[FilePath | None, "the key of tls_cert"] = None
    issuer: Annotated[
        str,
        "https:// URL at which clouds reach the masters to check the identity tokens of steps; the same on"
        " every master",
    ] = ""
    issuer_algorithm: Annotated[
        Literal["ES256", "RS256"],
        "how identity tokens are signed; Microsoft Entra needs RS256; the same on every master",
    ] = "ES256"
    sso: Annotated[
        SingleSignOn | None,
        BeforeValidator(_as_document),
        "single sign-on by OpenID Connect, with issuer, client_id, client_secret_file, groups, operators,"
        " label, scopes, name_claim, groups_claim and ca; the same on every master",
    ] = None
    heartbeat: Annotated[Seconds, "how often agents send a heartbeat"] = 2.0
    lease: Annotated[
        Seconds,
        "after this long without contact to a master an agent stops its work, and soon counts as lost;"
        " the same on every master",
    ] = 20.0
    lost_agents_kept: Annotated[
        Wait,
        "how long a lost agent stays in the list, unless it is drained; the same on every master",
    ] = 7 * 86400.0
    audit_kept: Annotated[Seconds, "how long rows of the audit trail are kept; the same on every master"] = (
        400 * 86400.0
    )
    disk_free_min: Annotated[Bytes, "with less free disk space than this, output and submissions are refused"] = (
        256 * 1024**2
    )
    run_log_max: Annotated[
        Bytes, "output kept of one run; beyond that, only the end of what each step prints is kept"
    ] = 1024**3
    step_log_max: Annotated[Bytes, "output kept of one step; beyond that, only the end is kept"] = 1024**3
    repository_max: Annotated[Bytes, "the largest Git repository that a master reads, packed"] = 2 * 1024**3
    log_replicas: Annotated[
        int,
        Meta(ge=1, le=9),
        "how many masters have output before it is acknowledged; the same on every master",
    ] = 2
    archive: Annotated[
        str,
        "object store for output and artifacts, for example s3://bucket/prefix; the same on every master",
    ] = ""
    archive_after: Annotated[
        Seconds,
        "how long masters also keep archived output on their own disks after the end of a run",
    ] = 7 * 86400.0
    run_artifacts_max: Annotated[
        Bytes,
        "size of all artifacts of one run; a task that would store more fails; the same on every master",
    ] = 10 * 1024**3
    cache_share: Annotated[
        float,
        Meta(gt=0, le=1),
        "share of the masters' disks for caches; beyond it, the least recently used ones are removed; the"
        " same on every master",
    ] = 0.2
    upload_grace: Annotated[
        Wait,
        "how long an upload of files may take; after that, parts that belong to nothing are removed",
    ] = 6 * 3600.0
    notice_allow: Annotated[
        Strings,
        "ranges of addresses that notices may be sent to besides the open internet, such as 10.0.0.0/8; the"
        " same on every master",
    ] = ()
    trusted_proxies: Annotated[
        Strings,
        "addresses or networks of proxies whose X-Forwarded-For names the client of a request",
    ] = ()
    projects: Annotated[Strings, "projects that exist besides those of `pistage project add`"] = ("default",)
    default_image: Annotated[
        str,
        Meta(max_length=500),
        "image of steps that start a container without naming one; unless set, agents without containers"
        " run them; the same on every master",
    ] = ""
    languages: Annotated[
        dict[str, Interpretation],
        BeforeValidator(_as_document),
        "languages of scripts by name, each with image, command, endings of files and installer (pip, npm"
        " or none); python, node, sh and bash are known; the same on every master",
    ] = field(default_factory=dict)


class AgentConfig(_Section):
    """The settings of `pistage serve --role agent`. Descriptions appear in the manual."""

    data_dir: Annotated[DataPath, "where the agent's id and journal live"] = Path("/var/lib/pistage/agent")
    masters: Annotated[Strings, "URLs of masters; one that answers is enough"] = (DEFAULT_SERVER,)
    token: Hidden[Annotated[str | None, "the cluster token; prefer token_file"]] = None
    token_file: Annotated[FilePath | None, "file that holds the cluster token"] = None
    tls_ca: Annotated[
        str,
        "authority of the masters' certificates, as `pistage cluster authority` prints it, or a file with"
        " it; those that the system trusts unless set",
    ] = ""
    join: Hidden[
        Annotated[
            str,
            "a join token from `pistage agent token`: at its first start the agent joins that cluster, and"
            " needs no other token, masters and tls_ca",
        ]
    ] = ""
    name: Annotated[str, "name shown to people; the host's name unless set"] = ""
    labels: Annotated[
        Labels,
        "labels that tasks may ask for, besides os, arch, host, gpu and gpu_vendor; with join, those of"
        " the invitation count instead",
    ] = field(default_factory=dict)
    runtime: Annotated[RuntimeName, "how steps are run"] = "docker"
    ephemeral: Annotated[bool, "the machine will not come back: the masters remove the agent as soon as it is lost"] = (
        False
    )
    allow_host_runtime: Annotated[bool, "let steps run as plain processes of the agent's user"] = False
    allow_shells: Annotated[bool, "let editors open shells beside its steps, by `pistage debug`"] = True
    allow_host_shells: Annotated[bool, "also on the `host` runtime for tasks of strict projects"] = False
    allow_untrusted: Annotated[bool, "take tasks of untrusted runs, such as those of forks"] = True
    ignore_images: Annotated[bool, "sandbox and host only: run steps that name an image without it"] = False
    engine: Annotated[str, "engine socket; DOCKER_HOST, else unix:///var/run/docker.sock unless set"] = ""
    oci_best_effort: Annotated[
        bool,
        "oci only: run tasks without the limits, the image's user and the drivers that the machine cannot"
        " give, with a note, instead of refusing them",
    ] = False
    oci_outbound: Annotated[
        bool,
        "oci only: let containers reach servers outside their networks, but for the machine's loopback",
    ] = True
    oci_subnet: Annotated[
        str,
        AfterValidator(_checked_subnet),
        "oci only: the addresses of containers; they cannot reach other servers that have these",
    ] = "10.213.0.0/20"
    kubeconfig: Annotated[
        FilePath | None,
        "how Kubernetes is reached; unless set, by KUBECONFIG, the agent's own pod, or ~/.kube/config",
    ] = None
    kubernetes_context: Annotated[str, "context of the kubeconfig; its current one unless set"] = ""
    kubernetes_namespace: Annotated[
        str,
        Meta(pattern=r"^([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)?$"),
        "namespace of the pods of tasks; unless set, that of the context or of the agent's own pod",
    ] = ""
    kubernetes_template: Annotated[
        FilePath | None,
        "file with what all pods have, and what those have whose tasks ask for a label",
    ] = None
    kubernetes_security: Annotated[
        Literal["restricted", "baseline"],
        "the level of Pod Security that pods keep to; only `baseline` has root",
    ] = "restricted"
    kubernetes_user: Annotated[
        int, Meta(gt=0, lt=2**31), "with `restricted`, the user and group of steps that name none"
    ] = 1000
    kubernetes_lease: Annotated[
        Seconds,
        Meta(ge=5, le=LEASE_MAX_S),
        "a pod that does not hear from its agent for this long ends its steps",
    ] = 60.0
    kubernetes_abandon_after: Annotated[
        Seconds,
        Meta(ge=10),
        "Kubernetes removes the pods and volumes of an agent that is away for this long",
    ] = 900.0
    kubernetes_pending_max: Annotated[int, Meta(gt=0), "pods that may wait for a node or an image at one time"] = 100
    kubernetes_volume_class: Annotated[str, "storage class of the volumes of runs; the default unless set"] = ""
    kubernetes_volume_size: Annotated[Bytes, Meta(gt=0), "size of each volume of a run"] = 10 * 1024**3
    kubernetes_volume_access: Annotated[
        Literal["ReadWriteOnce", "ReadWriteMany"],
        "with ReadWriteOnce, tasks that have a volume at the same time share a node",
    ] = "ReadWriteOnce"
    kubernetes_gpu_resource: Annotated[str, Meta(min_length=1), "what Kubernetes calls a GPU"] = "nvidia.com/gpu"
    cpus: Annotated[
        float | None,
        Meta(gt=0),
        "cores offered to tasks; unless set, the available ones minus reserve_cpus",
    ] = None
    reserve_cpus: Annotated[float, Meta(ge=0), "cores reserved for the agent and the engine"] = 0.0
    memory: Annotated[Bytes | None, "memory offered to tasks; unless set, the machine's minus a reserve"] = None
    gpus: Annotated[int | None, Meta(ge=0), "GPUs offered to tasks; unless set, all that are found"] = None
    slots: Annotated[int | None, Meta(gt=0), "tasks at one time; unless set, four for each core"] = None
    bind_paths: Annotated[
        Strings,
        AfterValidator(_of_home_each),
        "directories of this host that tasks may mount; none unless set",
    ] = ()
    stop_grace: Annotated[Seconds, "time between the stop signal and the kill"] = 10.0
    drain_timeout: Annotated[
        Wait, "how long an agent waits for its running tasks after SIGTERM; it takes no new ones"
    ] = 30.0
    pull_timeout: Annotated[Seconds, "how long the pull of an image, or a fetch for a checkout, may take"] = 1800.0
    registry_mirrors: Annotated[
        Labels,
        AfterValidator(_checked_mirrors),
        "URLs at which the agent itself asks for images, instead of their registries and with their"
        " logins, such as docker.io=https://mirror.example.org; engines and nodes pull by their own settings",
    ] = field(default_factory=dict)
    image_archives: Annotated[
        tuple[DataPath, ...],
        BeforeValidator(as_list),
        "oci only: files of `docker save`, or OCI layouts, whose images are taken instead of pulled",
    ] = ()
    images_dir: Annotated[
        DataPath | None,
        "oci only: where images are kept; agents of one user may share it; in data_dir unless set",
    ] = None
    images_max: Annotated[
        Bytes, Meta(gt=0), "oci only: disk space for images that are not in use; no image may be larger"
    ] = 20 * 1024**3
    images_keep: Annotated[Seconds, "oci only: an image that is unused for this long is removed"] = 14 * 86400.0
    languages: Annotated[
        dict[str, Interpreter],
        BeforeValidator(_as_document),
        "languages of scripts by name, each with command (the interpreter for scripts without an image),"
        " packages (a directory with requirements) and index (a URL to get requirements from)",
    ] = field(default_factory=dict)
    output_wait: Annotated[
        Seconds,
        "how long a step may be blocked because no master can store its output; then it fails",
    ] = 120.0
    cache_max: Annotated[
        Bytes, "disk space for caches of tasks that stay on this machine, so that they come quickly"
    ] = 10 * 1024**3
    mirror_max: Annotated[Bytes, Meta(gt=0), "disk space for mirrors of repositories; no checkout may be larger"] = (
        20 * 1024**3
    )
    output_codec: Annotated[
        Literal["none", "zlib", "zstd"],
        "compression of output on its way to the masters, for agents with slow connections",
    ] = "none"


def as_written(kind: type, key: str, value: object) -> object:
    """A size or a duration as people write it, such as 256Mi or 90s; other values as they are."""
    match value, _unit(kind, key):
        case int(), "size":
            units = [unit for power, unit in enumerate(" KMGT") if value and value % 1024**power == 0]
            unit = units[-1] if units else " "
            return f"{value // 1024 ** ' KMGT'.index(unit)}{unit}i" if unit != " " else str(value)
        case float(), "duration":
            for unit, seconds in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
                if value % seconds == 0:
                    return f"{value / seconds:g}{unit}"
            return f"{value:g}s"
        case _:
            return value


def _unit(kind: type, key: str) -> Literal["size", "duration", ""]:
    notes = kind.model_fields[key].notes if isinstance(kind, type(Model)) and key in kind.model_fields else ()
    return (
        "size" if BeforeValidator(_as_bytes) in notes else "duration" if BeforeValidator(_as_seconds) in notes else ""
    )


def _refusal(kind: type[Model], error: InvalidValueError, origins: Mapping[str, str]) -> PistageError:
    key = str(error.path[0]) if error.path else ""
    described = kind.model_fields[key].description if key in kind.model_fields else None
    wanted = {"size": "expected a size such as 512Mi", "duration": "expected a duration such as 90s or 1h30m"}
    message = wanted.get(_unit(kind, key)) or error.problem
    return PistageError(
        Code.USAGE,
        f"{'.'.join(map(str, error.path))} ({origins.get(key, 'unknown key')}): {message}",
        hint=f"{key}: {described}" if described else "",
    )
