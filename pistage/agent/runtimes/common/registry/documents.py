"""What registries say about images (OCI Image Format Specification), read into values."""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Annotated, Final, TypeVar

from msgspec import Meta

from pistage.agent.runtimes.common.registry.references import DIGEST
from pistage.core.values.text import beginning_of
from pistage.validation import InvalidValueError, Model, validated_json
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
)
#: What an architecture means without a variant.
_PLAIN_VARIANTS: Final = {"amd64": "v1", "arm64": "v8", "arm": "v7"}
_LISTS_DEEP_MAX: Final = 3

Document = TypeVar("Document")
_Count = Annotated[int, Meta(ge=0, lt=2**63)]
_Digest = Annotated[str, Meta(pattern=f"^(?:{DIGEST})$")]


class RegistryError(Exception):
    """Why a registry did not give what was asked for, as the end of a sentence. `pause_s`: try again after that."""

    def __init__(self, reason: str, *, pause_s: float | None = None) -> None:
        super().__init__(reason)
        self.pause_s = pause_s


class ImagePlatform(Frozen):
    """A kind of machine, in Go's words: `amd64`, `arm64`, or `arm` with the variant `v7`."""

    architecture: str
    os: str = "linux"
    variant: str = ""

    def __str__(self) -> str:
        return "/".join(filter(None, (self.os, self.architecture, self.variant)))


class ImageHealthCheck(Frozen):
    """An image's own check. `test` is ("CMD", words…) or ("CMD-SHELL", script); numbers are 0 where it says none."""

    test: tuple[str, ...]
    interval_s: float = 0.0
    timeout_s: float = 0.0
    start_period_s: float = 0.0
    retries: int = 0


class ImageConfiguration(Frozen):
    """How an image wants to be run. `digest` is what its name stood for: a manifest, or a list of them."""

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
    """A layer as it is sent: `size` bytes with this `digest`, if that is known. `diff_id` is the digest of its tar."""

    digest: str
    size: int
    diff_id: str


class ImageContents(Frozen):
    """What an image is made of, the lowest layer first. `id` is the digest of its configuration."""

    id: str
    configuration: ImageConfiguration
    layers: tuple[ImageLayer, ...]


class BlobDescriptor(Model):
    """Names a manifest, a configuration or a layer."""

    media_type: str = field(default="", name="mediaType")
    digest: _Digest
    size: _Count
    platform: ImagePlatform | None = None
    annotations: dict[str, str] | None = None


class ImageManifest(Model):
    """Either an image, with its `config` and `layers`, or a list of `manifests` for several platforms."""

    config: BlobDescriptor | None = None
    layers: list[BlobDescriptor] | None = None
    manifests: list[BlobDescriptor] | None = None

    def manifest_for(self, wanted: ImagePlatform) -> BlobDescriptor:
        """The first of the list for that platform. If no variant is wanted and there is no plain one, any will do."""
        listed = [(one, one.platform or wanted) for one in self.manifests or ()]
        fitting = [
            (one, _variant_of(has) == _variant_of(wanted))
            for one, has in listed
            if (has.os, has.architecture) == (wanted.os, wanted.architecture)
        ]
        if found := [one for one, is_exact in fitting if is_exact] or [one for one, _ in fitting if not wanted.variant]:
            return found[0]
        others = ", ".join(sorted({str(has) for _, has in listed if has.os != "unknown"}))  # those are attestations
        raise RegistryError(f"the image is not built for {wanted}, only for {beginning_of(others, 300) or 'nothing'}")

    def configuration(self) -> BlobDescriptor:
        """Where the image's configuration is."""
        if self.config is None:
            raise RegistryError("its manifest names no configuration; one of schema 1 must be pushed again")
        if self.config.media_type not in _CONFIGURATION_TYPES:
            raise RegistryError(f"it is not a container image, but {beginning_of(self.config.media_type, 100)!r}")
        return self.config


def read_document(kind: type[Document], what: str, content: bytes) -> Document:
    """JSON of that kind; RegistryError for anything else."""
    try:
        return validated_json(kind, content)
    except InvalidValueError as error:
        raise RegistryError(f"{what} cannot be read: {error}") from None


def read_configuration(content: bytes, digest: str) -> ImageConfiguration:
    """The configuration of the image that `digest` names."""
    said = read_document(_Configuration, "its configuration", content).config or _Execution()
    check, health = said.Healthcheck, None
    if check is not None and check.Test and check.Test[0] != "NONE":
        health = ImageHealthCheck(
            test=check.Test,
            interval_s=check.Interval / 1e9,
            timeout_s=check.Timeout / 1e9,
            start_period_s=check.StartPeriod / 1e9,
            retries=check.Retries,
        )
    variables = (variable.partition("=") for variable in said.Env or ())
    return ImageConfiguration(
        digest=digest,
        entrypoint=said.Entrypoint or (),
        command=said.Cmd or (),
        env={name: value for name, equals, value in variables if name and equals},
        user=said.User or "",
        workdir=said.WorkingDir or "",
        health=health,
        stop_signal=said.StopSignal or "",
        volumes=tuple(said.Volumes or ()),
    )


def read_contents(configuration: bytes, digest: str, blobs: Sequence[tuple[str, int]]) -> ImageContents:
    """The image that `digest` names, from its configuration and the digests and sizes of its layers."""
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
    content: bytes, platform: ImagePlatform, fetch: Callable[[str], Awaitable[bytes]]
) -> ImageManifest:
    """The manifest in `content`, or the one of `platform` if that is a list. `fetch` gives manifests by digest."""
    for _ in range(1 + _LISTS_DEEP_MAX):
        manifest = read_document(ImageManifest, "its manifest", content)
        if manifest.manifests is None:
            return manifest
        content = await fetch(manifest.manifest_for(platform).digest)
    raise RegistryError(f"its lists of manifests are more than {_LISTS_DEEP_MAX} deep")


def digest_of(content: bytes, algorithm: str = "sha256") -> str:
    """The digest by which registries know this content."""
    return f"{algorithm}:{hashlib.new(algorithm, content).hexdigest()}"


def verified(content: bytes, digest: str) -> bytes:
    """The content, if it has this digest."""
    found = digest_of(content, digest.partition(":")[0])
    if found != digest:
        raise RegistryError(f"it is damaged: what was sent for {digest} has the digest {found}")
    return content


def _variant_of(platform: ImagePlatform) -> str:
    return platform.variant or _PLAIN_VARIANTS.get(platform.architecture, "")


class _Check(Model):
    Test: tuple[str, ...] | None = None
    Interval: _Count = 0  # nanoseconds, as the next two
    Timeout: _Count = 0
    StartPeriod: _Count = 0
    Retries: _Count = 0


class _Execution(Model):
    Entrypoint: tuple[str, ...] | None = None
    Cmd: tuple[str, ...] | None = None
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
