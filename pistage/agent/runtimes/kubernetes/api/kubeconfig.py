"""Finds the API server's address and the agent's credentials, from a kubeconfig or the in-cluster service account."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import yaml
from msgspec import Meta

from pistage.config.services import AgentConfig
from pistage.core.values.json_depth import check_depth
from pistage.errors import Code, PistageError
from pistage.file_status import exists
from pistage.files import decoded, read_bytes
from pistage.validation import BeforeValidator, InvalidValueError, Model
from pistage.value import Frozen, Hidden, field

ACCOUNT: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount")
_FILE_BYTES_MAX: Final = 16 * 1024**2


#: Bytes that a kubeconfig writes in Base64.
_Base64 = Annotated[bytes, BeforeValidator(lambda given: b64decode(given) if isinstance(given, str | bytes) else given)]


class _Entry(Model, rename="kebab"):
    """A part of a kubeconfig. The field `client_key` is read from the key `client-key`."""


class ServerEntry(_Entry):
    """A `cluster` entry in a kubeconfig."""

    server: Annotated[str, Meta(pattern=r"^https?://[^\s/]")]
    certificate_authority: Path | None = None
    certificate_authority_data: _Base64 | None = None
    insecure_skip_tls_verify: bool = False
    tls_server_name: str | None = None
    proxy_url: Hidden[Annotated[str, Meta(pattern=r"^https?://")] | None] = None


class CredentialPlugin(_Entry):
    """The `exec` section of a kubeconfig user, which names a program that prints credentials."""

    api_version: str = field(name="apiVersion")
    command: str
    args: Hidden[Sequence[str] | None] = None
    env: Hidden[Sequence[Mapping[Literal["name", "value"], str]] | None] = None
    provides_cluster: bool = field(default=False, name="provideClusterInfo")


class UserEntry(_Entry):
    """A `user` entry in a kubeconfig."""

    client_certificate: Path | None = None
    client_certificate_data: _Base64 | None = None
    client_key: Path | None = None
    client_key_data: Hidden[_Base64 | None] = None
    token: Hidden[str | None] = None
    token_file: Path | None = field(default=None, name="tokenFile")
    plugin: CredentialPlugin | None = field(default=None, name="exec")


#: Unsupported keys of a kubeconfig user. They are rejected, because ignoring them would change the agent's identity.
_UNSUPPORTED_KEYS: Final = ("auth-provider", "username", "as", "as-uid", "as-groups")
_PATH_KEYS: Final = ("certificate-authority", "client-certificate", "client-key", "tokenFile")


class ApiAccess(Frozen):
    """The settings needed to use a Kubernetes cluster: its API server, the user's credentials and the namespace."""

    server: ServerEntry
    user: UserEntry
    namespace: str


def find_access(
    settings: AgentConfig, environ: Mapping[str, str], *, account: Path = ACCOUNT, home: Path | None = None
) -> ApiAccess:
    """Return the settings for accessing the cluster, or raise `PistageError` (`usage`).

    The sources are, in order: the `kubeconfig` setting, `KUBECONFIG`, the service account of the agent's pod, and
    ~/.kube/config.
    """
    if settings.kubeconfig:
        return _of_files([settings.kubeconfig], settings)
    if listed := environ.get("KUBECONFIG"):
        named = [Path(name) for name in listed.split(":") if name]
        files = [file for file in named if exists(file)]
        if not files:
            raise _usage_error(f"KUBECONFIG names no file that exists: {listed}")
        return _of_files(files, settings)
    host = environ.get("KUBERNETES_SERVICE_HOST")
    if host and exists(account / "token"):
        if ":" in host:  # IPv6
            host = f"[{host}]"
        address = f"https://{host}:{environ.get('KUBERNETES_SERVICE_PORT', '443')}"
        return ApiAccess(
            server=ServerEntry(server=address, certificate_authority=account / "ca.crt"),
            user=UserEntry(token_file=account / "token"),
            namespace=settings.kubernetes_namespace or (account / "namespace").read_text(encoding="ascii").strip(),
        )
    return _of_files([(home or Path.home()) / ".kube/config"], settings)


def read_yaml(file: Path, what: str, *, only_first: bool = False) -> dict[str, Any]:
    """Return the mapping in a YAML or JSON file. With `only_first`, later documents are ignored, as in kubectl.

    Raise `PistageError` (`usage`) if the file holds no mapping. The error never quotes the file, which may contain
    private keys.
    """
    content = read_bytes(file, what=what, code=Code.USAGE, bytes_max=_FILE_BYTES_MAX)
    try:
        documents_max = 1 if only_first else 2  # a second document is enough to refuse the file
        documents = list(islice(_documents(decoded(content, file, what=what)), documents_max))
    except PistageError as error:
        raise PistageError(Code.USAGE, error.message, hint=error.hint) from None
    except (yaml.YAMLError, ValueError, RecursionError) as error:
        mark = getattr(error, "problem_mark", None)
        where = f", line {mark.line + 1}" if mark else ""  # PyYAML counts lines from 0
        raise PistageError(Code.USAGE, f"{what} {file} is not valid YAML{where}") from None
    if len(documents) > 1:
        raise PistageError(Code.USAGE, f"{what} {file} has several documents", hint="keep one")
    found = documents[0] if documents else {}
    if not isinstance(found, dict):
        raise PistageError(Code.USAGE, f"{what} {file} is not a mapping")
    return found


def _documents(text: str) -> Iterator[object]:
    """Return an iterator over the non-empty documents in a JSON or YAML string."""
    if text.lstrip().startswith(("{", "[")):
        check_depth(text)  # such text must not reach LibYAML either, which would crash
    with suppress(ValueError):
        return iter([json.loads(text)])
    return filter(None, yaml.load_all(text, _Loader))


class _Loader(getattr(yaml, "CSafeLoader", yaml.SafeLoader)):  # type: ignore[misc]  # PyYAML may lack LibYAML
    """A YAML loader that matches kubectl: it uses LibYAML, which accepts tabs, and reads dates and `=` as strings."""


for _kind in ("timestamp", "value"):  # YAML's names for the types of a date and of a lone `=`
    _Loader.add_constructor(f"tag:yaml.org,2002:{_kind}", _Loader.construct_scalar)


def _of_files(files: Sequence[Path], settings: AgentConfig) -> ApiAccess:
    """Merge kubeconfig files as kubectl does: the first file that defines a name wins."""
    documents = [(file, read_yaml(file, "the kubeconfig", only_first=True)) for file in files]
    current = next((one["current-context"] for _, one in documents if one.get("current-context")), "")
    name = settings.kubernetes_context or current
    if not name:
        raise _usage_error(f"the kubeconfig {files[0]} has no current-context")
    context = _named(documents, "context", name)
    user = _named(documents, "user", context["user"]) if context.get("user") else {}
    method = next((key for key in _UNSUPPORTED_KEYS if user.get(key)), None)
    if method:
        hint = "use a certificate, a token or a credential plugin (exec)"
        raise PistageError(
            Code.USAGE,
            f"the user {context['user']} of the kubeconfig has `{method}`, which is not supported",
            hint=hint,
        )
    return ApiAccess(
        server=_checked(ServerEntry, _named(documents, "cluster", context.get("cluster"))),
        user=_checked(UserEntry, user),
        namespace=settings.kubernetes_namespace or str(context.get("namespace") or "default"),
    )


def _named(documents: Sequence[tuple[Path, dict[str, Any]]], kind: str, name: object) -> dict[str, Any]:
    """Return the first entry called `name`, with its relative paths resolved against its file's directory.

    `kind` is "context", "user" or "cluster". A kubeconfig lists them as in `users: [{name: ada, user: {token: …}}]`,
    and the result is the inner mapping, here `{token: …}`.
    """
    for file, document in documents:
        listed = document.get(f"{kind}s")
        if not isinstance(listed, list):
            continue
        for one in listed:
            if isinstance(one, dict) and one.get("name") == name:
                entry = one.get(kind) or {}
                if isinstance(entry, dict):
                    return _resolved(entry, file.absolute().parent)
    first_file, _ = documents[0]
    raise _usage_error(f"the kubeconfig {first_file} has no {kind} {name!r}")


def _resolved(entry: dict[str, Any], directory: Path) -> dict[str, Any]:
    """Return a kubeconfig entry without its empty values, and with its paths resolved against `directory`."""
    entry = {key: value for key, value in entry.items() if value not in ("", None)}
    entry |= {key: directory / str(entry[key]) for key in _PATH_KEYS if key in entry}
    plugin = entry.get("exec")
    if isinstance(plugin, dict) and "/" in str(plugin.get("command")):  # a bare name is looked up in PATH instead
        entry["exec"] = plugin | {"command": str(directory / str(plugin["command"]))}
    return entry


def _checked[Entry: (ServerEntry, UserEntry)](kind: type[Entry], entry: Mapping[str, Any]) -> Entry:
    try:
        return kind.model_validate(entry)
    except InvalidValueError as error:
        raise _usage_error(f"{error.where} of the kubeconfig: {error.problem}") from None


def _usage_error(message: str) -> PistageError:
    return PistageError(
        Code.USAGE, message, hint="set kubeconfig and kubernetes_context to values that work with kubectl"
    )
