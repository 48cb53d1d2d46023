"""Tests of Docker image pulls against a fake engine: one pull per image, logins, and lookups that fail halfway."""

import asyncio
import base64
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from pistage.agent.runtimes.common.contract import ExecutionError
from pistage.agent.runtimes.common.registry.attempt_images import AttemptImages, failed_pull
from pistage.agent.runtimes.common.registry.documents import RegistryError
from pistage.agent.runtimes.common.registry.tags import ResolvedTag, TagResolver
from pistage.agent.runtimes.docker.engine.errors import EngineError
from pistage.agent.runtimes.docker.image_source import EngineSource
from pistage.agent.runtimes.docker.pulled_images import OwnImages
from pistage.agent.runtimes.docker.resources import EngineImages
from pistage.config.services import AgentConfig
from pistage.core.plans.plan import FailureClass, RegistryAuth
from pistage.core.plans.secrets import KEPT_PASSWORD
from pistage.core.runtimes import PullPolicy
from pistage.errors import Code, PistageError
from pistage.wire import Assign
from pistage.wire.secrets import RegistryLogin
from tests.support.agent.fake_master import an_assign, script, task


class Registry:
    """A fake engine with a registry. `has` lists its local images, and `can_have` the images that it can pull."""

    def __init__(self, *, has: set[str], can_have: set[str]) -> None:
        self.has = has
        self.can_have = can_have
        self.looks: list[str] = []
        self.pulls: list[str] = []
        self.auths: list[RegistryAuth | None] = []

    async def image(self, name: str) -> dict[str, Any] | None:
        self.looks.append(name)
        return {"Id": name} if name in self.has else None

    async def pull(self, name: str, auth: RegistryAuth | None, *, timeout_s: float, on_line: object) -> None:
        self.pulls.append(name)
        self.auths.append(auth)
        await asyncio.sleep(0)
        if name not in self.can_have:
            header = base64.b64encode(f"{auth.username}:{auth.password}".encode()).decode() if auth else ""
            raise EngineError(404, f"denied for {f'{auth.password} with Basic {header}' if auth else None}")
        self.has.add(name)


def images(registry: Registry) -> EngineImages:
    return EngineImages(registry, timeout_s=1)  # type: ignore[arg-type]


async def test_an_existing_image_is_neither_pulled_nor_checked_again() -> None:
    registry = Registry(has={"a"}, can_have=set())
    known = images(registry)
    assert await known.ensure("a", None) == await known.ensure("a", None) == {"Id": "a"}
    assert (registry.looks, registry.pulls) == (["a"], [])


async def test_ten_concurrent_requests_cause_one_pull() -> None:
    registry = Registry(has=set(), can_have={"a"})
    known = images(registry)
    await asyncio.gather(*(known.ensure("a", None) for _ in range(10)))
    assert registry.pulls == ["a"]


async def test_waiting_request_takes_over_a_cancelled_pull() -> None:
    registry = Registry(has=set(), can_have={"a"})
    known = images(registry)
    async with asyncio.TaskGroup() as group:
        first = group.create_task(known.ensure("a", None))
        second = group.create_task(known.ensure("a", None))
        await asyncio.sleep(0)
        first.cancel()
    assert second.result() == {"Id": "a"}


def test_a_pull_without_a_login_names_the_command_that_stores_one() -> None:
    why = 'Get "https://registry.example.org/v2/shop/manifests/1": no basic auth credentials'
    assert failed_pull("registry.example.org/shop:1", why, None).reason.endswith(
        "`pistage registry login registry.example.org`"
    )
    assert failed_pull("shop:1", "not found", None).reason.endswith("not found")


async def test_a_failed_pull_shows_neither_the_password_nor_its_header() -> None:
    auth = RegistryAuth(username="u", password="s3cret")
    with pytest.raises(ExecutionError) as caught:
        await images(Registry(has=set(), can_have=set())).ensure("a", auth)
    assert caught.value.failure is FailureClass.PULL
    assert caught.value.reason == "image a could not be pulled: denied for *** with Basic ***"


# --- registry logins stored on the masters ---

LOGIN = RegistryLogin(username="ada", password="s3cret")
OWN = RegistryAuth(username="u", password="own")


class Masters:
    """Fake masters that return a stored registry login or raise an error."""

    def __init__(self, answer: RegistryLogin | PistageError | None = LOGIN) -> None:
        self.answer, self.asked = answer, list[str]()

    async def fetch_login(self, _: Assign, registry: str) -> RegistryLogin | None:
        self.asked.append(registry)
        if isinstance(self.answer, PistageError):
            raise self.answer
        return self.answer

    def images(self, registry: Registry) -> AttemptImages:
        assign = an_assign(task(script("x")), registries=("ghcr.io", "docker.io"))
        return AttemptImages(images(registry), assign, self.fetch_login)


async def test_an_image_is_pulled_with_the_login_of_its_registry() -> None:
    masters, registry = Masters(), Registry(has={"ghcr.io/old"}, can_have={"ghcr.io/new", "tool", "quay.io/x"})
    known = masters.images(registry)
    for name in ("ghcr.io/old", "ghcr.io/new", "ghcr.io/new", "tool", "quay.io/x"):
        await known.ensure(name, None)
    assert masters.asked == ["ghcr.io", "docker.io"]  # not for local images, nor for registries without a login
    assert registry.auths == [
        RegistryAuth(username="ada", password="s3cret", server_address="ghcr.io"),
        RegistryAuth(username="ada", password="s3cret", server_address="https://index.docker.io/v1/"),
        None,
    ]


async def test_step_credentials_take_precedence_over_stored_logins() -> None:
    masters, registry = Masters(), Registry(has=set(), can_have={"ghcr.io/a", "ghcr.io/b"})
    await masters.images(registry).ensure("ghcr.io/a", OWN)
    assert (masters.asked, registry.auths) == ([], [OWN])
    await masters.images(registry).ensure("ghcr.io/b", RegistryAuth(username="", password=""))
    assert masters.asked == ["ghcr.io"]


async def test_password_placeholder_is_replaced_by_the_stored_password() -> None:
    registry = Registry(has=set(), can_have={"ghcr.io/a"})
    await Masters().images(registry).ensure("ghcr.io/a", RegistryAuth(username="u", password=KEPT_PASSWORD + "0"))
    assert registry.auths == [RegistryAuth(username="u", password="s3cret")]


async def test_denied_login_is_reported_only_if_the_pull_fails() -> None:
    masters = Masters(PistageError(Code.FORBIDDEN, "it is not for runs that are marked untrusted"))
    known = masters.images(Registry(has=set(), can_have={"ghcr.io/public"}))
    assert await known.ensure("ghcr.io/public", None) == {"Id": "ghcr.io/public"}
    with pytest.raises(ExecutionError, match=r"denied for None; .* not for runs that are marked untrusted") as caught:
        await known.ensure("ghcr.io/private", None)
    assert caught.value.failure is FailureClass.PULL


async def test_failed_pull_masks_a_stored_password() -> None:
    with pytest.raises(ExecutionError, match=r"could not be pulled: denied for \*\*\* with Basic \*\*\*$"):
        await Masters().images(Registry(has=set(), can_have=set())).ensure("ghcr.io/a", None)


async def test_nothing_is_pulled_for_an_attempt_that_has_already_ended() -> None:
    registry = Registry(has=set(), can_have={"ghcr.io/a"})
    with pytest.raises(ExecutionError) as caught:
        await Masters(PistageError(Code.STALE_FENCE, "it has ended")).images(registry).ensure("ghcr.io/a", None)
    assert (caught.value.failure, registry.pulls) == (FailureClass.LOST, [])


# --- lookups that fail after the engine has reported progress ---

NAME = "registry.example.org/shop:1"
LOCAL, MOVED = (f"sha256:{digit * 64}" for digit in "12")
BEGUN = ("Pulling from shop",)
DOWNLOADING = (*BEGUN, "Pulling fs layer")


class FailingEngine:
    """An engine that has `NAME`. A pull reports `statuses`, and then stalls or fails.

    The registry reports `digest` for the tag. If that is empty, the request stalls or fails too.
    """

    def __init__(self, statuses: Sequence[str], digest: str, *, stalls: bool = False) -> None:
        self._statuses = statuses
        self._digest = digest
        self._stalls = stalls

    async def image(self, _: str) -> dict[str, Any]:
        return {"Id": "sha256:0", "RepoDigests": [f"registry.example.org/shop@{LOCAL}"]}

    async def pull(self, *_: object, timeout_s: float, on_line: Callable[[Any], None]) -> None:
        for status in self._statuses:
            on_line({"status": status, "id": "1"})
        await self._fail()

    async def fetch_digest(self, *_: object) -> str:
        if not self._digest:
            await self._fail()
        return self._digest

    async def _fail(self) -> None:
        if self._stalls:
            await asyncio.Event().wait()
        raise EngineError(500, "the registry has had enough")


async def resolved(engine: Any, home: Path, policy: PullPolicy | None = None) -> tuple[ResolvedTag, float]:
    """Resolve `NAME`, and return the result with the seconds that it took."""

    async def no_login() -> None:
        return None

    tags = TagResolver(EngineSource(images(engine), OwnImages(engine, home / "own"), AgentConfig(data_dir=home)))
    clock = asyncio.get_running_loop().time
    started_s = clock()
    async with asyncio.TaskGroup() as tags.background:
        try:
            return await tags.resolve(NAME, policy, no_login, looks_up_missing=False), clock() - started_s
        except ExecutionError as error:
            failure = error
    raise failure


@pytest.mark.parametrize("stalls", [False, True])
@pytest.mark.parametrize("statuses", [(), BEGUN, (*BEGUN, "Already exists", "Download complete")])
async def test_the_local_copy_is_used_if_the_registry_fails_before_a_download(
    tmp_path: Path, statuses: Sequence[str], stalls: bool
) -> None:
    found, waited_s = await resolved(FailingEngine(statuses, "", stalls=stalls), tmp_path)
    assert found.pin.endswith(LOCAL)
    assert ("did not answer" if stalls else "had enough") in found.problem
    assert waited_s < 30  # the lookup itself goes on for that long


@pytest.mark.parametrize("policy", [None, PullPolicy.ALWAYS])
@pytest.mark.parametrize("statuses", [BEGUN, DOWNLOADING])
async def test_a_failed_pull_does_not_matter_if_the_registry_confirms_the_local_digest(
    tmp_path: Path, statuses: Sequence[str], policy: PullPolicy | None
) -> None:
    found, _ = await resolved(FailingEngine(statuses, LOCAL), tmp_path, policy)
    assert (found.pin.endswith(LOCAL), found.problem) == (True, "")


@pytest.mark.parametrize(
    ("statuses", "digest", "policy"),
    [(BEGUN, MOVED, None), (DOWNLOADING, MOVED, None), (DOWNLOADING, "", None), (BEGUN, "", PullPolicy.ALWAYS)],
)
async def test_a_failed_pull_fails_the_task_if_the_tag_has_moved_or_the_policy_is_always(
    tmp_path: Path, statuses: Sequence[str], digest: str, policy: PullPolicy | None
) -> None:
    with pytest.raises(ExecutionError, match="had enough") as caught:
        await resolved(FailingEngine(statuses, digest), tmp_path, policy)
    assert caught.value.failure is FailureClass.PULL


# --- copies of unknown origin ---


class RefusingEngine:
    """An engine whose copy of `NAME` has an unknown origin. Its pulls fail with `refusal`, until that is empty."""

    def __init__(self, refusal: str) -> None:
        self.refusal = refusal

    async def image(self, _: str) -> dict[str, Any]:
        return {"Id": "sha256:0", "RepoDigests": [f"registry.example.org/shop@{LOCAL}"]}

    async def pull(self, *_: object, timeout_s: float, on_line: Callable[[Any], None]) -> None:
        if self.refusal:
            raise EngineError(500, self.refusal)
        on_line({"status": f"Digest: {MOVED}"})


@pytest.mark.parametrize(
    ("refusal", "status"),
    [
        ("unknown: unexpected status from HEAD request to https://r/v2/: 503 Service Unavailable", 0),
        ("unknown: tls: failed to verify certificate: x509: certificate signed by unknown authority", 0),
        ("unexpected status: 502 Bad Gateway: upstream not found", 0),
        ("unauthorized: the token has expired", 403),
        ("pull access denied for shop, repository does not exist or may require 'docker login'", 403),
        ('failed to resolve reference "shop@sha256:1": shop@sha256:1: not found', 404),
        ("error parsing HTTP 404 response body: unexpected end of JSON input", 404),
        ("reading manifest sha256:1 in shop: manifest unknown", 404),
    ],
)
async def test_no_registry_error_makes_an_image_local_for_good(tmp_path: Path, refusal: str, status: int) -> None:
    engine: Any = RefusingEngine(refusal)
    source = EngineSource(images(engine), OwnImages(engine, tmp_path / "own"), AgentConfig(data_dir=tmp_path))
    source.digests_prove_origin = False
    local = await source.find_local(NAME)
    with pytest.raises(RegistryError) as caught:
        await source.look_up(NAME, None, local, lambda: None)
    assert (caught.value.status, list(tmp_path.iterdir())) == (status, [])
    engine.refusal = ""
    if status == 404:
        assert await source.look_up(NAME, None, local, lambda: None) == local
    if status:
        await asyncio.sleep(601)
    assert await source.look_up(NAME, None, local, lambda: None) == f"{NAME}@{MOVED}"
