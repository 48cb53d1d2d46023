"""The configuration keys of masters and agents, with their types, defaults, validation and descriptions.

A key is declared as `Annotated[type, …]`. A `BeforeValidator` converts the raw value before the type check, and an
`AfterValidator` checks or normalizes it afterwards. `Meta` sets bounds, and a plain string is the description.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import IPv4Network
from pathlib import Path
from typing import Annotated, Any, Literal, Self
from urllib.parse import urlsplit

from msgspec import Meta

from pistage.config.addresses import DEFAULT_PORT, DEFAULT_SERVER, is_loopback
from pistage.config.converters import absolute_path, as_list, expand_home, labels_in
from pistage.core.access import Role
from pistage.core.limits import LEASE_MAX_S, PROVIDER_WAIT_MAX_S
from pistage.core.plans.builds import ENGINE_IMAGE
from pistage.core.plans.registries import NAME_AND_TAG, registry_host
from pistage.core.runtimes import RuntimeName
from pistage.core.values.documents import read_tree
from pistage.core.values.durations import seconds_of
from pistage.core.values.nodes import UnreadableError, text_values
from pistage.errors import Code, PistageError
from pistage.validation import AfterValidator, BeforeValidator, InvalidValueError, Model
from pistage.value import Hidden, field

_SIZE = re.compile(r"(?P<number>\d+(?:\.\d+)?)\s*(?P<unit>[KMGT]?)(?P<binary>i?)B?", re.IGNORECASE)
#: A base URL that a path can be appended to: no user, query or fragment, and no character that needs escaping.
_BASE_URL = re.compile(r"https?://(?:[\w.-]+|\[[0-9a-fA-F:.]+\])(?::\d{1,5})?(?:/[\w~%-][\w.~%-]*)*/?", re.ASCII)
_BLANKS_BEFORE_UNIT = re.compile(r"\s+(?=[a-z])")


def _as_mapping(value: object) -> object:
    """Convert labels to a dict. They may be written as `a=1,b=2`, as `{a: 1, b: 2}`, or as a list of `a=1`."""
    if isinstance(value, str):
        value = _as_document(value) if value.lstrip().startswith("{") else as_list(value)
    if isinstance(value, list | tuple):
        return labels_in(map(str, value))
    if isinstance(value, dict):  # a label without a value means true, as in a flag
        return {key: "true" if text is None else text for key, text in value.items()}
    return value


def _as_bytes(value: object) -> object:
    """Convert a size such as "512Mi", "2g" or "1.5 GiB" to bytes. All units are powers of 1024."""
    if isinstance(value, str) and (match := _SIZE.fullmatch(value.strip())):
        exponent = ("", "K", "M", "G", "T").index(match["unit"].upper())
        return int(float(match["number"]) * 1024**exponent)
    return value


def _as_seconds(value: object) -> object:
    """Convert a duration such as "90s", "1h30m" or "5 m" to seconds, as in pipeline files. Keep other values."""
    if not isinstance(value, str):
        return value
    seconds = seconds_of(_BLANKS_BEFORE_UNIT.sub("", value.strip()))
    return value if seconds is None else seconds


def _as_words(value: object) -> object:
    return shlex.split(value) if isinstance(value, str) else value  # raises ValueError for an unclosed quote


def _as_document(value: object) -> object:
    """Parse the text of a flag or environment variable as YAML, for a setting whose value is a mapping or list.

    Such a setting can thus be written as in the configuration file. A value that is not a string is returned unchanged.
    """
    if not isinstance(value, str):
        return value
    try:
        node = read_tree(value).root
    except UnreadableError as error:
        raise ValueError(f"{error.message}: {error.hint}") from None
    return None if node is None else text_values(node)


def _checked_url(value: str) -> str:
    parts = urlsplit(value)  # raises ValueError for a malformed host
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError("expected http://HOST/PATH or https://HOST/PATH")
    return value


def _checked_url_if_set(value: str) -> str:
    return _checked_url(value) if value else value


def _checked_base_url(value: str) -> str:
    if not _BASE_URL.fullmatch(value) or urlsplit(value).port == 0:  # `port` raises ValueError if it is malformed
        raise ValueError("expected https://HOST or https://HOST/PATH, without a query")
    return value


def _checked_public_url(value: str) -> str:
    if not value:  # not set
        return value
    return _checked_base_url(value).removesuffix("/")


def _checked_provider_url(value: str) -> str:
    parts = urlsplit(_checked_base_url(value))
    if parts.scheme != "https" and not is_loopback(parts.hostname or ""):
        raise ValueError("expected https://; http:// is allowed only for a provider on a loopback address")
    return value


def _checked_mirrors(value: dict[str, str]) -> dict[str, str]:
    try:
        return {registry_host(registry): _checked_base_url(url) for registry, url in value.items()}
    except PistageError as error:
        raise ValueError(str(error)) from None


def _checked_repository(value: str) -> str:
    """Check and normalize an image repository, such as `registry.example.org/ci-scratch`. "" means not set."""
    if not value:
        return value
    host, _, path = value.removesuffix("/").partition("/")
    # As in image names, the first part is a registry's host only if it has a dot or a port, or is `localhost`.
    is_registry = re.search(r"[.:]|^localhost$", host) is not None
    has_tag = ":" in path
    if is_registry and not has_tag and re.fullmatch(NAME_AND_TAG, path):
        with suppress(PistageError):  # an invalid host gets the error below
            return f"{registry_host(host)}/{path}"
    raise ValueError("expected HOST/PATH without a scheme or a tag, such as registry.example.org/ci-scratch")


def _checked_subnet(value: str) -> str:
    subnet = IPv4Network(value)
    has_usable_size = 8 <= subnet.prefixlen <= 23  # a /23 has 512 addresses
    first_octet = subnet.network_address.packed[0]
    is_unicast = 0 < first_octet < 224  # 0.x.x.x is reserved, and multicast starts at 224
    if not has_usable_size or not is_unicast or subnet.is_loopback:
        raise ValueError("expected a subnet of 512 addresses or more, such as 10.213.0.0/20")
    return str(subnet)


def _checked_variables(value: object) -> object:
    """Check the names of environment variables, with an error that does not quote them.

    This runs before the type check, whose error would quote the name. A user who writes `NAME=value` instead of
    `NAME: value` has put the value into the name, and it may have a password: `HTTP_PROXY=http://ann:password@…`.
    """
    if not isinstance(value, dict):
        return value
    for name, text in value.items():
        if not re.fullmatch(r"(?!PISTAGE_)[A-Za-z_]\w*", str(name), re.ASCII) or "\0" in str(text):
            raise ValueError("expected `NAME: value`; a name has letters, digits and _, and PISTAGE_* is reserved")
    return value


def _as_scopes(value: object) -> object:
    """Split OIDC scopes at commas, and at spaces, which is how identity providers write them."""
    return as_list(",".join(value.split())) if isinstance(value, str) else value


def _with_home_expanded(value: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(str(expand_home(Path(one))) if one.startswith("~") else one for one in value)


FilePath = Annotated[Path, AfterValidator(expand_home)]
DataPath = Annotated[Path, AfterValidator(absolute_path)]
Strings = Annotated[tuple[str, ...], BeforeValidator(as_list)]
Words = Annotated[tuple[str, ...], BeforeValidator(_as_words)]  # a command line; a string is split as by a shell
#: File extensions, with or without the dot, such as `.py` or `mjs`.
Endings = Annotated[tuple[Annotated[str, Meta(pattern=r"^\.?[A-Za-z0-9]{1,10}$")], ...], BeforeValidator(as_list)]
Labels = Annotated[dict[str, str], BeforeValidator(_as_mapping)]
Bytes = Annotated[int, BeforeValidator(_as_bytes), Meta(ge=0)]
Seconds = Annotated[float, BeforeValidator(_as_seconds), Meta(gt=0)]
Wait = Annotated[float, BeforeValidator(_as_seconds), Meta(ge=0)]  # 0 means no wait
LogFormat = Literal["text", "json"]


class _Section(Model, forbid_unknown_fields=True):
    @classmethod
    def resolved(cls, values: Mapping[str, Any], origins: Mapping[str, str]) -> Self:
        """Validate the raw values from flags, environment variables and files, and return them as a settings object.

        If a value is invalid, raise PistageError `usage`. The error names the key and the source of the value, which
        `origins` provides.
        """
        try:
            return cls.model_validate(values)
        except InvalidValueError as error:
            raise _refusal(cls, error, origins) from None


class Interpretation(_Section):
    """A master's settings for one script language, under `languages`. Omitted keys keep their defaults."""

    image: Annotated[str, Meta(max_length=500)] | None = None
    command: Words | None = None
    endings: Endings | None = None
    installer: Literal["pip", "npm", "none"] | None = None


class Interpreter(_Section):
    """An agent's settings for one script language: its interpreter, and where to get required packages."""

    command: Words | None = None
    packages: FilePath | None = None
    index: Annotated[str, AfterValidator(_checked_url), Meta(max_length=500)] | None = None


class StepDefaults(_Section):
    """An agent's settings for the variables and the CA bundle of all steps, services and package installers."""

    env: Hidden[Annotated[dict[str, str], BeforeValidator(_checked_variables)]] = field(default_factory=dict)
    ca: FilePath | None = None
    inherit: bool = True  # pass on the agent's own proxy variables and CA certificates


class SingleSignOn(_Section):
    """A master's settings for single sign-on with an OpenID Connect provider or GitHub, and the roles of groups."""

    issuer: Annotated[str, AfterValidator(_checked_provider_url), Meta(max_length=500)]
    client_id: Annotated[str, Meta(min_length=1, max_length=500)]
    client_secret_file: FilePath
    groups: dict[str, dict[str, Role]] = field(default_factory=dict)  # group -> project -> role
    operators: Strings = ()
    label: Annotated[str, Meta(min_length=1, max_length=50)] = "single sign-on"
    scopes: Annotated[tuple[Annotated[str, Meta(pattern=r"^[!-~]+$")], ...], BeforeValidator(_as_scopes)] = (
        "profile",
        "groups",
    )
    name_claim: Annotated[str, Meta(min_length=1)] = "preferred_username"
    groups_claim: Annotated[str, Meta(min_length=1)] = "groups"
    userinfo: bool = True  # request claims that the ID token lacks from the UserInfo endpoint
    ca: FilePath | None = None
    kind: Literal["oidc", "github"] = "oidc"


class MasterConfig(_Section):
    """The settings of `pistage serve --role master`. Descriptions appear in the manual."""

    data_dir: Annotated[DataPath, "directory for the Raft log, the state, logs and artifacts"] = Path(
        "/var/lib/pistage/master"
    )
    listen: Annotated[str, "address and port to listen on"] = f"127.0.0.1:{DEFAULT_PORT}"
    peers: Annotated[Strings, "URLs of the masters that form the cluster (default: a single master)"] = ()
    bootstrap_expect: Annotated[
        int | None,
        Meta(ge=1, le=9),
        "number of masters needed to bootstrap the cluster (default: the number of peers)",
    ] = None
    rejoin: Annotated[
        bool,
        "if data_dir is empty and the peers already form a cluster, join it instead of refusing to start",
    ] = False
    advertise: Annotated[
        str, "URL at which other masters and agents reach this master (default: derived from listen)"
    ] = ""
    public_url: Annotated[
        str,
        AfterValidator(_checked_public_url),
        Meta(max_length=500),
        "URL at which users reach the cluster, for links and single sign-on; may include a path; same on every master",
    ] = ""
    election_timeout: Annotated[
        Seconds,
        "masters elect a new leader after one to two times this duration without contact to the leader",
    ] = 0.6
    log_entries_kept: Annotated[
        int,
        Meta(ge=0),
        "number of Raft log entries kept on disk and in memory (fewer if they average over 2 KiB); a master that"
        " lags further behind receives a snapshot",
    ] = 10_000
    token: Hidden[Annotated[str | None, "the cluster token; prefer token_file"]] = None
    token_file: Annotated[FilePath | None, "file that contains the cluster token"] = None
    cluster_key_file: Annotated[
        FilePath | None,
        "file that contains the cluster key, which encrypts secrets; create it with `pistage cluster key FILE`"
        " and never give it to agents; same on every master",
    ] = None
    lost_cluster_keys: Annotated[
        Strings,
        "fingerprints of lost cluster keys; the master starts without the data that they encrypted",
    ] = ()
    secret_files: Annotated[
        FilePath | None,
        "directory of files that `pistage secret set SECRET --from file:NAME` may read",
    ] = None
    secret_variables: Annotated[
        Strings, "environment variables of the master that `pistage secret set SECRET --from env:NAME` may read"
    ] = ()
    credential_helpers: Annotated[
        Strings,
        "Docker credential helpers, such as ecr-login, that `pistage registry login HOST --from helper:NAME` may run",
    ] = ()
    vault: Annotated[
        str,
        AfterValidator(_checked_url_if_set),
        "URL of the Vault or OpenBao server for `pistage secret set SECRET --from vault:MOUNT/PATH#FIELD`",
    ] = ""
    vault_token_file: Annotated[
        FilePath | None,
        "file that contains the Vault token, which the master renews; may be replaced at any time",
    ] = None
    vault_ca: Annotated[
        FilePath | None,
        "file that contains the CA certificate of Vault (default: the system's CAs)",
    ] = None
    tls: Annotated[
        Literal["off", "migrate", "on"],
        "`on` serves HTTPS with certificates derived from the cluster key; `migrate` serves both HTTPS and HTTP",
    ] = "off"
    tls_cert: Annotated[
        FilePath | None,
        "PEM file with a certificate and its chain, for browsers and webhooks; reloaded when it changes",
    ] = None
    tls_key: Annotated[FilePath | None, "private key file for tls_cert"] = None
    issuer: Annotated[
        str,
        "HTTPS URL at which cloud providers reach the masters to verify the OIDC identity tokens of steps; same"
        " on every master",
    ] = ""
    issuer_algorithm: Annotated[
        Literal["ES256", "RS256"],
        "signing algorithm for identity tokens; Microsoft Entra needs RS256; same on every master",
    ] = "ES256"
    sso: Annotated[
        SingleSignOn | None,
        BeforeValidator(_as_document),
        "single sign-on with OpenID Connect (OIDC) or GitHub; keys: kind, issuer, client_id, client_secret_file,"
        " groups, operators, label, scopes, name_claim, groups_claim, userinfo and ca; same on every master",
    ] = None
    heartbeat: Annotated[Seconds, "interval between an agent's heartbeats"] = 2.0
    lease: Annotated[
        Seconds,
        "time without contact to a master after which an agent stops its tasks and is soon marked as lost; same"
        " on every master",
    ] = 300.0
    lost_agents_kept: Annotated[
        Wait,
        "how long a lost agent stays listed, unless it is drained; same on every master",
    ] = 7 * 86400.0
    audit_kept: Annotated[Seconds, "how long audit log entries are kept; same on every master"] = 400 * 86400.0
    disk_free_min: Annotated[Bytes, "free disk space below which new logs and runs are rejected"] = 256 * 1024**2
    run_log_max: Annotated[Bytes, "maximum size of a run's logs; above it, only the end of each step's log is kept"] = (
        1024**3
    )
    step_log_max: Annotated[Bytes, "maximum size of a step's log; above it, only the end is kept"] = 1024**3
    repository_max: Annotated[Bytes, "maximum packed size of a Git repository"] = 2 * 1024**3
    log_replicas: Annotated[
        int,
        Meta(ge=1, le=9),
        "number of masters that must store logs before they are acknowledged; same on every master",
    ] = 2
    archive: Annotated[
        str,
        "object store for logs and artifacts, such as s3://bucket/prefix; same on every master",
    ] = ""
    archive_after: Annotated[
        Seconds,
        "how long after the end of a run masters keep a local copy of archived logs",
    ] = 7 * 86400.0
    compact_after: Annotated[
        Wait,
        "how long after the end of a run its details are compressed in the state; nothing is deleted",
    ] = 600.0
    run_artifacts_max: Annotated[
        Bytes,
        "maximum total size of a run's artifacts; a task that exceeds it fails; same on every master",
    ] = 10 * 1024**3
    cache_share: Annotated[
        float,
        Meta(gt=0, le=1),
        "fraction of the masters' disks for caches; above it, the least recently used caches are deleted; same on"
        " every master",
    ] = 0.2
    upload_grace: Annotated[
        Wait,
        "maximum duration of a file upload; unreferenced parts are deleted afterwards",
    ] = 6 * 3600.0
    notice_allow: Annotated[
        Strings,
        "private address ranges that notifications may be sent to, such as 10.0.0.0/8; same on every master",
    ] = ()
    notice_proxy_resolves: Annotated[
        bool,
        "give the host names of notifications to the HTTP proxy unchecked; the proxy must then refuse internal"
        " addresses; same on every master",
    ] = False
    traces_url: Annotated[
        str,
        AfterValidator(_checked_url_if_set),
        "OTLP/HTTP endpoint for the traces of runs, such as http://collector:4318/v1/traces; same on every master",
    ] = ""
    traces_headers_file: Annotated[
        FilePath | None, "file with HTTP headers for traces_url, one `Name: value` per line"
    ] = None
    log_format: Annotated[LogFormat, "format of the master's own log"] = "text"
    trusted_proxies: Annotated[
        Strings,
        "addresses or networks of proxies whose X-Forwarded-For header is trusted",
    ] = ()
    projects: Annotated[Strings, "projects that exist in addition to those from `pistage project add`"] = ("default",)
    default_image: Annotated[
        str,
        Meta(max_length=500),
        "image for steps that do not name one (default: such steps run on agents without containers); same on"
        " every master",
    ] = ""
    languages: Annotated[
        dict[str, Interpretation],
        BeforeValidator(_as_document),
        "script languages by name, each with image, command, endings (file extensions) and installer (pip, npm or"
        " none); python, node, sh and bash are built in; same on every master",
    ] = field(default_factory=dict)


class AgentConfig(_Section):
    """The settings of `pistage serve --role agent`. Descriptions appear in the manual."""

    data_dir: Annotated[DataPath, "directory for the agent's ID and journal"] = Path("/var/lib/pistage/agent")
    masters: Annotated[Strings, "URLs of the masters; one reachable master is enough"] = (DEFAULT_SERVER,)
    token: Hidden[Annotated[str | None, "the cluster token; prefer token_file"]] = None
    token_file: Annotated[FilePath | None, "file that contains the cluster token"] = None
    tls_ca: Annotated[
        str,
        "CA certificate of the masters: a file, or the output of `pistage cluster authority` (default: the"
        " system's CAs)",
    ] = ""
    join: Hidden[
        Annotated[
            str,
            "join token from `pistage agent token`, used at the first start; replaces token, masters and tls_ca",
        ]
    ] = ""
    name: Annotated[str, "display name of the agent (default: the host name)"] = ""
    labels: Annotated[
        Labels,
        "labels that tasks can request, in addition to os, arch, host, gpu and gpu_vendor; with join, the join"
        " token's labels apply instead",
    ] = field(default_factory=dict)
    runtime: Annotated[RuntimeName, "runtime for steps: docker, oci, kubernetes, sandbox or host"] = "docker"
    ephemeral: Annotated[bool, "remove the agent from the cluster as soon as it is lost"] = False
    exit_when_idle: Annotated[
        Seconds | None, "exit after this long without tasks or volumes of unfinished runs (default: never)"
    ] = None
    health_listen: Annotated[str, "address and port for /livez, /readyz and /metrics (default: none)"] = ""
    log_format: Annotated[LogFormat, "format of the agent's own log"] = "text"
    allow_host_runtime: Annotated[bool, "allow steps to run as plain processes of the agent's user"] = False
    allow_shells: Annotated[bool, "allow editors to open shells in tasks with `pistage debug`"] = True
    allow_host_shells: Annotated[bool, "allow shells on the `host` runtime even for tasks of strict projects"] = False
    allow_untrusted: Annotated[bool, "accept tasks of untrusted runs, such as pull requests from forks"] = True
    allow_build: Annotated[bool, "accept `build` steps, which use a privileged container"] = False
    allow_untrusted_build: Annotated[bool, "with `allow_build`: accept `build` steps of untrusted runs too"] = False
    allow_docker: Annotated[
        bool, "accept tasks with `docker: true`, whose steps can gain root access to the machine"
    ] = False
    allow_untrusted_docker: Annotated[bool, "with `allow_docker`: accept `docker: true` in untrusted runs too"] = False
    engine_image: Annotated[str, "image of the private engine for `build` and `docker: true`"] = ENGINE_IMAGE
    builder_keep: Annotated[
        Wait, "runtimes `docker` and `oci` only: how long an idle builder stays warm; 0 starts one for each attempt"
    ] = 900.0
    keep_build_tags: Annotated[
        bool, "runtime `docker` only: give images that are built without a push their tags, as `pistage run` does"
    ] = False
    ignore_images: Annotated[
        bool, "runtimes `sandbox` and `host` only: accept steps that name an image or `tools`, and ignore both"
    ] = False
    engine: Annotated[
        str, "address of Docker or Podman (default: DOCKER_HOST, the Docker context, or a usual socket)"
    ] = ""
    oci_best_effort: Annotated[
        bool,
        "runtime `oci` only: if the machine cannot provide a task's limits, image user or drivers, run the task"
        " without them and add a note",
    ] = False
    oci_outbound: Annotated[
        bool,
        "runtime `oci` only: allow outbound connections from containers, except to the host's loopback",
    ] = True
    oci_subnet: Annotated[
        str,
        AfterValidator(_checked_subnet),
        "runtime `oci` only: subnet for containers; other servers in this subnet are unreachable from them",
    ] = "10.213.0.0/20"
    kubeconfig: Annotated[
        FilePath | None,
        "kubeconfig file (default: KUBECONFIG, then the pod's service account, then ~/.kube/config)",
    ] = None
    kubernetes_context: Annotated[str, "kubeconfig context (default: the current context)"] = ""
    kubernetes_namespace: Annotated[
        str,
        Meta(pattern=r"^([a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)?$"),
        "namespace for task pods (default: the namespace of the context or of the agent's pod)",
    ] = ""
    kubernetes_template: Annotated[
        FilePath | None,
        "file with the pod template, for all pods and per label",
    ] = None
    kubernetes_security: Annotated[
        Literal["restricted", "baseline"],
        "Pod Security level of task pods; only `baseline` allows root",
    ] = "restricted"
    kubernetes_user: Annotated[
        int,
        Meta(gt=0, lt=2**31),
        "user and group ID for steps without `user`, at the level `restricted`; unless this is set, IDs that the "
        "namespace assigns take precedence",
    ] = 1000
    kubernetes_lease: Annotated[
        Seconds,
        Meta(ge=5, le=LEASE_MAX_S),
        "time without contact to the agent after which a pod stops its steps",
    ] = 300.0
    kubernetes_abandon_after: Annotated[
        Seconds,
        Meta(ge=10),
        "downtime of the agent after which Kubernetes deletes its pods and volumes",
    ] = 900.0
    kubernetes_pending_max: Annotated[int, Meta(gt=0), "maximum number of pods waiting for a node or an image"] = 100
    kubernetes_volume_class: Annotated[str, "storage class for run volumes (default: the default storage class)"] = ""
    kubernetes_volume_size: Annotated[Bytes, Meta(gt=0), "size of each run volume"] = 10 * 1024**3
    kubernetes_volume_access: Annotated[
        Literal["ReadWriteOnce", "ReadWriteMany"],
        "access mode of run volumes; with ReadWriteOnce, tasks that use a volume at the same time share a node",
    ] = "ReadWriteOnce"
    kubernetes_scratch_registry: Annotated[
        str,
        AfterValidator(_checked_repository),
        "HOST/PATH in a private registry, through which nodes get the built images that were not pushed",
    ] = ""
    kubernetes_scratch_login_file: Annotated[
        FilePath | None, "file with the USER:PASSWORD that may push to and pull from the scratch registry"
    ] = None
    kubernetes_gpu_resource: Annotated[str, Meta(min_length=1), "name of the Kubernetes resource for GPUs"] = (
        "nvidia.com/gpu"
    )
    cpus: Annotated[
        float | None,
        Meta(gt=0),
        "CPUs offered to tasks (default: all available CPUs minus reserve_cpus)",
    ] = None
    reserve_cpus: Annotated[float, Meta(ge=0), "CPUs reserved for the agent and Docker"] = 0.0
    memory: Annotated[Bytes | None, "memory offered to tasks (default: the machine's memory minus a reserve)"] = None
    gpus: Annotated[int | None, Meta(ge=0), "GPUs offered to tasks (default: all detected GPUs)"] = None
    slots: Annotated[int | None, Meta(gt=0), "maximum number of concurrent tasks (default: four per CPU)"] = None
    bind_paths: Annotated[
        Strings,
        AfterValidator(_with_home_expanded),
        "host directories that tasks may mount (default: none)",
    ] = ()
    stop_grace: Annotated[Seconds, "time between a step's stop signal and SIGKILL"] = 10.0
    drain_timeout: Annotated[
        Wait, "how long the agent waits for running tasks after SIGTERM; it accepts no new tasks meanwhile"
    ] = 30.0
    pull: Annotated[
        Literal["always", "missing", "never"] | None,
        "pull policy of images for which a pipeline sets none: always, missing or never (default: resolve each tag,"
        " and use the local copy if the registry is unavailable, except in a deployment)",
    ] = None
    pull_timeout: Annotated[Seconds, "timeout for pulling an image or fetching a checkout"] = 1800.0
    provider_wait: Annotated[
        Wait,
        Meta(le=PROVIDER_WAIT_MAX_S),
        "how long a task waits in the queue while its Git provider has a temporary error, at most a day; with 0, the"
        " task uses its retries instead",
    ] = 1800.0
    registry_mirrors: Annotated[
        Labels,
        AfterValidator(_checked_mirrors),
        "mirrors that the agent contacts instead of registries, with the registries' logins, such as"
        " docker.io=https://mirror.example.org; Docker and Kubernetes nodes use their own settings",
    ] = field(default_factory=dict)
    image_archives: Annotated[
        tuple[DataPath, ...],
        BeforeValidator(as_list),
        "runtime `oci` only: `docker save` files or OCI layouts to load images from instead of pulling them",
    ] = ()
    images_dir: Annotated[
        DataPath | None,
        "runtime `oci` only: directory for images, which agents of one user on one machine may share (default:"
        " inside data_dir)",
    ] = None
    images_max: Annotated[
        Bytes,
        Meta(gt=0),
        "disk space for unused images of the runtime `oci`, and again for those of private engines; also the maximum"
        " size of one image",
    ] = 20 * 1024**3
    images_keep: Annotated[Seconds, "how long an unused image of the runtime `oci` or of private engines is kept"] = (
        14 * 86400.0
    )
    languages: Annotated[
        dict[str, Interpreter],
        BeforeValidator(_as_document),
        "script languages by name, each with command (the interpreter for scripts without an image), packages (a"
        " directory of packages) and index (the URL of a package index)",
    ] = field(default_factory=dict)
    step_defaults: Annotated[
        StepDefaults,
        BeforeValidator(_as_document),
        "defaults for all steps, services and package installers; keys: env (variables), ca (a file of additional CA"
        " certificates) and inherit (pass on the agent's proxy and CA certificates; default: true)",
    ] = field(default_factory=StepDefaults)
    output_wait: Annotated[
        Seconds,
        "how long a step may be blocked because no master can store its logs, before it fails",
    ] = 300.0
    disk_free_min: Annotated[
        Bytes | None, "free disk space below which the agent accepts no tasks (default: depends on the disk's size)"
    ] = None
    cache_max: Annotated[Bytes, "disk space for local copies of caches and artifacts, and again for unpacked trees"] = (
        10 * 1024**3
    )
    copy_on_write: Annotated[bool, "mount large artifacts and caches where possible, instead of copying them"] = True
    mirror_max: Annotated[
        Bytes, Meta(gt=0), "disk space for repository mirrors, and the maximum size of one checkout"
    ] = 20 * 1024**3
    output_codec: Annotated[
        Literal["none", "zlib", "zstd"],
        "compression of logs sent to the masters, for slow connections",
    ] = "none"


def as_written(kind: type, key: str, value: object) -> object:
    """Format a size or duration setting as users write it, such as 256Mi or 90s. Return other values unchanged."""
    match value, _unit(kind, key):
        case int(), "size":
            return _size_text(value)
        case float(), "duration":
            return _duration_text(value)
        case _:
            return value


def _size_text(value: int) -> str:
    """Format a number of bytes in the largest unit that divides it evenly."""
    for unit, size in (("Ti", 1024**4), ("Gi", 1024**3), ("Mi", 1024**2), ("Ki", 1024)):
        if value and value % size == 0:
            return f"{value // size}{unit}"
    return str(value)


def _duration_text(value: float) -> str:
    """Format a number of seconds in the largest unit that divides it evenly."""
    for unit, seconds in (("d", 86400), ("h", 3600), ("m", 60), ("s", 1)):
        if value % seconds == 0:
            return f"{value / seconds:g}{unit}"
    return f"{value:g}s"


def _unit(kind: type, key: str) -> Literal["size", "duration", ""]:
    """Return whether the setting `key` of the class `kind` is a size, a duration or neither (""), by its converter."""
    if not isinstance(kind, type(Model)) or key not in kind.model_fields:  # `type(Model)` is the models' metaclass
        return ""
    notes = kind.model_fields[key].notes  # the metadata of the field's `Annotated`
    if BeforeValidator(_as_bytes) in notes:
        return "size"
    if BeforeValidator(_as_seconds) in notes:
        return "duration"
    return ""


def _refusal(kind: type[Model], error: InvalidValueError, origins: Mapping[str, str]) -> PistageError:
    """Build the usage error for an invalid setting. It names the key's path, the value's origin and the problem."""
    key = str(error.path[0]) if error.path else ""  # the top-level key, such as `sso` for `sso.issuer`
    described = kind.model_fields[key].description if key in kind.model_fields else None
    wanted = {"size": "expected a size such as 512Mi", "duration": "expected a duration such as 90s or 1h30m"}
    message = wanted.get(_unit(kind, key)) or error.problem
    return PistageError(
        Code.USAGE,
        f"{'.'.join(map(str, error.path))} ({origins.get(key, 'unknown key')}): {message}",
        hint=f"{key}: {described}" if described else "",
    )
