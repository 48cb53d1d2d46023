"""Parses image manifests and configurations (OCI Image Format Specification), and selects the image for a platform."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Annotated, Final, NamedTuple

from msgspec import Meta

from pistage.agent.runtimes.common.registry.go_json import MAY_BE_UNKNOWN, OR_ONE, decode_for
from pistage.agent.runtimes.common.registry.references import DIGEST
from pistage.core.values.text import truncate_end
from pistage.validation import InvalidValueError, Model, validated
from pistage.value import Frozen, field

MANIFEST_TYPES: Final = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
_CONFIGURATION_TYPES: Final = (
    "application/vnd.oci.image.config.v1+json",
    "application/vnd.docker.container.image.v1+json",
    *("", "application/octet-stream", "application/json", "text/html"),  # sent by old registries; Docker accepts them
)
#: Aliases of architecture names, with the variant that each implies.
_ALIASES: Final = {"x86_64": "amd64", "x86-64": "amd64", "aarch64": "arm64", "i386": "386"}
_ALIASES.update({"armhf": "arm/v7", "armel": "arm/v6"})
#: The older architectures that each architecture can also run, in order of preference.
_OLDER: Final = {"amd64/v1": ("386/",), "arm64/v8": ("arm/v8", "arm/v7", "arm/v6", "arm/v5")}
_OLDER.update({"arm/v7": ("arm/v6", "arm/v5"), "arm/v6": ("arm/v5",)})
#: The default variant of each architecture.
_DEFAULT_VARIANTS: Final = {"amd64": "v1", "arm64": "v8", "arm": "v7"}
_MANIFESTS_MAX: Final = 16  # the most manifests fetched to find one image

#: Fetches the content with a given digest.
FetchBlob = Callable[[str], Awaitable[bytes]]
_Count = Annotated[int, Meta(ge=0, lt=2**63), MAY_BE_UNKNOWN]
_Digest = Annotated[str, Meta(pattern=f"^(?:{DIGEST})$")]


class RegistryError(Exception):
    """A registry request failed. The message is a clause that callers append to their own message.

    If `pause_s` is set, the request can be retried after that delay. `status` is the HTTP status of a rejection, or 0
    for any other failure.
    """

    def __init__(self, reason: str, *, pause_s: float | None = None, status: int = 0) -> None:
        super().__init__(reason)
        self.pause_s = pause_s
        self.status = status

    @property
    def is_outage(self) -> bool:
        """Return whether the registry was unavailable or rate-limited, so that a later attempt may succeed."""
        return self.pause_s is not None or self.status == 429 or self.status >= 500


class ImagePlatform(Frozen):
    """An image platform, using Go's names: for example `amd64`, `arm64`, or `arm` with the variant `v7`."""

    architecture: str
    os: str = "linux"
    variant: str = ""

    def __str__(self) -> str:
        return "/".join(filter(None, (self.os, self.architecture, self.variant)))


class ImageHealthCheck(Frozen):
    """An image's own health check. `test` is ("CMD", argv…) or ("CMD-SHELL", script). Unset numbers are 0."""

    test: tuple[str, ...]
    interval_s: float = 0.0
    timeout_s: float = 0.0
    start_period_s: float = 0.0
    retries: int = 0


class ImageConfiguration(Frozen):
    """The settings that an image defines for its containers, such as the entrypoint, user and variables.

    `digest` is the digest of the manifest or manifest list that the image's name resolved to.
    """

    digest: str
    entrypoint: tuple[str, ...] = ()
    command: tuple[str, ...] = ()
    env: Mapping[str, str] = field(default_factory=dict)
    user: str = ""
    workdir: str = ""
    health: ImageHealthCheck | None = None
    stop_signal: str = ""
    volumes: tuple[str, ...] = ()


class ImageLayer(Frozen):
    """An image layer.

    `size` and `digest` (if known) describe the downloaded blob, and `diff_id` the uncompressed tar.
    """

    digest: str
    size: int
    diff_id: str


class ImageContents(Frozen):
    """An image's configuration and layers, lowest layer first. `id` is the digest of the configuration."""

    id: str
    configuration: ImageConfiguration
    layers: tuple[ImageLayer, ...]


class BlobDescriptor(Model):
    """An OCI descriptor, which refers to a manifest, a configuration or a layer."""

    media_type: str = field(default="", name="mediaType")
    digest: _Digest
    size: _Count
    platform: ImagePlatform | None = None
    annotations: dict[str, str] | None = None


class ImageManifest(Model):
    """An OCI manifest: either an image with `config` and `layers`, or an index of `manifests` for several platforms."""

    config: BlobDescriptor | None = None
    layers: list[BlobDescriptor] | None = None
    manifests: list[BlobDescriptor] | None = None
    media_type: str = field(default="", name="mediaType")

    def manifest_for(self, wanted: ImagePlatform) -> BlobDescriptor:
        """Return the index entry that best matches the platform. Raises RegistryError if none does."""
        if found := self.candidates_for(wanted):
            return found[0]
        raise _not_built(wanted, [one.platform for one in self.manifests or () if one.platform])

    def candidates_for(self, wanted: ImagePlatform) -> list[BlobDescriptor]:
        """Return the index entries that the platform can run, best first. Entries without a platform come last."""
        ranked = []
        for entry in self.manifests or ():
            if (rank := _rank_of(entry.platform, wanted)) is not None:
                ranked.append((rank, entry))
        return [one for _, one in sorted(ranked, key=lambda pair: pair[0])]

    def configuration(self) -> BlobDescriptor:
        """Return the descriptor of the image's configuration. Raises RegistryError if this is not a container image."""
        if self.config is None:
            raise RegistryError("its manifest names no configuration; a schema 1 image must be pushed again")
        if self.config.media_type not in _CONFIGURATION_TYPES:
            raise RegistryError(f"it is not a container image, but {truncate_end(self.config.media_type, 100)!r}")
        return self.config


def read_document[Document](kind: type[Document], what: str, content: bytes) -> Document:
    """Parse a JSON document, such as an image manifest, into an instance of the class `kind`.

    Parsing follows the rules of Go's JSON decoder, which container engines use. Raises RegistryError if the document is
    invalid. `what` names the document in the error message.
    """
    try:
        return validated(kind, decode_for(kind, content))
    except InvalidValueError as error:
        raise RegistryError(f"{what} cannot be read: {error}") from None


def read_configuration(content: bytes, digest: str) -> ImageConfiguration:
    """Parse the configuration blob of the image with this `digest`."""
    config = read_document(_Configuration, "its configuration", content).config or _Execution()
    check = config.Healthcheck
    health = None
    if check is not None and check.Test and check.Test[0] != "NONE":
        health = ImageHealthCheck(
            test=check.Test,
            interval_s=check.Interval / 1e9,
            timeout_s=check.Timeout / 1e9,
            start_period_s=check.StartPeriod / 1e9,
            retries=check.Retries,
        )
    variables = (variable.partition("=") for variable in config.Env or ())
    return ImageConfiguration(
        digest=digest,
        entrypoint=config.Entrypoint or (),
        command=config.Cmd or (),
        env={name: value for name, equals, value in variables if name and equals},
        user=_user_of(config.User or ""),
        workdir=config.WorkingDir or "",
        health=health,
        stop_signal=config.StopSignal or "",
        volumes=tuple(config.Volumes or ()),
    )


def read_contents(configuration: bytes, digest: str, blobs: Sequence[tuple[str, int]]) -> ImageContents:
    """Return a description of an image: the id, the parsed configuration and the list of layers.

    `configuration` is the image's raw configuration blob. `blobs` has the digest and size of each layer.
    """
    diff_ids = read_document(_Layered, "its configuration", configuration).rootfs.diff_ids or ()
    if len(diff_ids) != len(blobs):
        raise RegistryError(f"it is damaged: it has {len(blobs)} layers, and its configuration names {len(diff_ids)}")
    return ImageContents(
        id=digest_of(configuration),
        configuration=read_configuration(configuration, digest),
        layers=tuple(
            ImageLayer(digest=blob, size=size, diff_id=diff_id)
            for (blob, size), diff_id in zip(blobs, diff_ids, strict=True)
        ),
    )


async def resolve_manifest(
    content: bytes, platform: ImagePlatform, fetch: FetchBlob, fetch_blob: FetchBlob | None = None
) -> ImageManifest:
    """Return the manifest of the image variant to run on `platform`.

    `content` is the downloaded top-level manifest. If that is a multi-platform index, possibly nested, the best
    matching entry is fetched. As in containerd, an entry that declares no platform is matched by the platform in the
    image's configuration. The callback `fetch` downloads manifests. The callback `fetch_blob` downloads configurations,
    and defaults to `fetch`.
    """
    manifest = read_document(ImageManifest, "its manifest", content)
    must_check_platform = False  # true if the index entry of `manifest` declares no platform
    waiting: list[BlobDescriptor] = []  # the entries still to try, depth first
    others: list[ImagePlatform] = []  # the platforms seen so far, for the error message
    for _ in range(1 + _MANIFESTS_MAX):  # one round for `content`, and one for each fetched manifest
        if manifest.manifests and manifest.layers:  # engines would interpret this differently
            raise RegistryError("its manifest is both an image and a list of images")
        if _is_index(manifest):
            others += [one.platform for one in manifest.manifests or () if one.platform]
            waiting = manifest.candidates_for(platform) + waiting
        elif not must_check_platform:  # a single image, or one whose index entry has matched
            return manifest
        elif (built_for := await _fetch_platform(manifest, fetch_blob or fetch)) is not None:
            others.append(built_for)
            if _rank_of(built_for, platform) is not None:
                return manifest
        # `manifest` is an index, or not an image for this platform, so go on to the next entry.
        if not waiting:
            raise _not_built(platform, others)
        entry = waiting.pop(0)
        manifest = read_document(ImageManifest, "its manifest", await fetch(entry.digest))
        must_check_platform = entry.platform is None or not entry.platform.architecture
    raise RegistryError(f"none of its first {_MANIFESTS_MAX} manifests is an image for {platform}")


def digest_of(content: bytes, algorithm: str = "sha256") -> str:
    """Return the OCI digest of `content`."""
    return f"{algorithm}:{hashlib.new(algorithm, content).hexdigest()}"


def verified(content: bytes, digest: str) -> bytes:
    """Return `content` after verifying its digest. Raises RegistryError on a mismatch."""
    found = digest_of(content, digest.partition(":")[0])
    if found != digest:
        raise RegistryError(f"it is damaged: the content sent for {digest} has the digest {found}")
    return content


def _is_index(manifest: ImageManifest) -> bool:
    if manifest.manifests:
        return True
    has_empty_list = manifest.manifests is not None
    return has_empty_list and manifest.config is None


async def _fetch_platform(manifest: ImageManifest, fetch_blob: FetchBlob) -> ImagePlatform | None:
    """Return the platform that an image's configuration names, or None if `manifest` is not a container image."""
    if manifest.config is None or manifest.config.media_type not in _CONFIGURATION_TYPES:
        return None
    configuration = await fetch_blob(manifest.config.digest)
    return read_document(ImagePlatform, "its configuration", configuration)


def _user_of(text: str) -> str:
    """Normalize USER[:GROUP], removing the empty part that an unset variable leaves in `USER $UID:$GID`."""
    user, _, group = text.partition(":")
    if user.isdigit():  # /etc/passwd has the number without leading zeros
        user = user.lstrip("0") or "0"
    return f"{user or 0}:{group}" if group else user  # a group without a user means root


class _Rank(NamedTuple):
    """A sort key for the platforms of a multi-platform image. The lowest key is the best match for the machine."""

    preference: int  # the position in the list of CPUs that the machine can run; 0 is its own CPU
    #: Set only for another variant of the machine's architecture, such as "amd64/v2". These sort after an exact match,
    #: and among themselves with the oldest first, because that variant needs the fewest CPU features.
    other_variant: str = ""


def _rank_of(offered: ImagePlatform | None, wanted: ImagePlatform) -> _Rank | None:
    """Rank one platform of a multi-platform image, so that the best match for the machine can be chosen.

    `offered` is the image's platform, and `wanted` is the machine's. Return None if the machine cannot run the image.
    If `wanted` has no CPU variant, such as `v7`, any variant of the same architecture is acceptable.
    """
    if offered is not None and offered.os.lower() not in {"", wanted.os}:
        return None
    best = _cpu_of(wanted)
    runnable = [best, *_OLDER.get(best, ())]
    if offered is None or not offered.architecture:
        return _Rank(preference=len(runnable))  # an entry without a platform comes last
    if (cpu := _cpu_of(offered)) in runnable:
        return _Rank(preference=runnable.index(cpu))
    is_same_architecture = cpu.partition("/")[0] == best.partition("/")[0]
    if is_same_architecture and not wanted.variant:
        return _Rank(preference=0, other_variant=cpu)
    return None


def _cpu_of(platform: ImagePlatform) -> str:
    """Return the platform's canonical `ARCHITECTURE/VARIANT` string, such as `arm64/v8` for `aarch64`, or `386/`."""
    given_name = platform.architecture.lower()
    name, _, implied_variant = _ALIASES.get(given_name, given_name).partition("/")
    variant = implied_variant or platform.variant.lower() or _DEFAULT_VARIANTS.get(name, "")
    number = variant.removeprefix("v").removesuffix(".0")  # "8", "v8" and "v8.0" are the same variant
    return f"{name}/v{number}" if number else f"{name}/"


def _not_built(wanted: ImagePlatform, others: Sequence[ImagePlatform]) -> RegistryError:
    # "unknown" marks attestations.
    names = ", ".join(sorted({str(one) for one in others if one.architecture not in {"", "unknown"}}))
    return RegistryError(f"the image is not built for {wanted}, only for {truncate_end(names, 300) or 'nothing'}")


# The models below are the parts of an image's configuration blob that the agent reads, with its JSON field names.
class _Check(Model):
    Test: tuple[str, ...] | None = None
    Interval: _Count = 0  # nanoseconds, like the next two fields
    Timeout: _Count = 0
    StartPeriod: _Count = 0
    Retries: _Count = 0


class _Execution(Model):
    Entrypoint: Annotated[tuple[str, ...] | None, OR_ONE] = None
    Cmd: Annotated[tuple[str, ...] | None, OR_ONE] = None
    Env: tuple[str, ...] | None = None
    User: str | None = None
    WorkingDir: str | None = None
    Healthcheck: _Check | None = None
    StopSignal: str | None = None
    Volumes: dict[str, object] | None = None


class _Configuration(Model):
    config: _Execution | None = None


class _Root(Model):
    diff_ids: tuple[_Digest, ...] | None = None


class _Layered(Model):
    rootfs: _Root
