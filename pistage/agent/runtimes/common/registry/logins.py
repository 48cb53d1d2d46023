"""Registry credentials for one attempt's pulls: those in its pipeline file, and those that the masters store."""

from __future__ import annotations

from pistage.agent.logs.masking import MASK, Masks
from pistage.agent.runtimes.common.contract import ExecutionError, FetchLogin
from pistage.core.plans.plan import FailureClass, RegistryAuth
from pistage.core.plans.registries import address_of, registry_of
from pistage.core.plans.secrets import KEPT_PASSWORD
from pistage.errors import Code, PistageError
from pistage.value import replace
from pistage.wire import Assign
from pistage.wire.secrets import RegistryLogin


class AttemptLogins:
    """Fetches an attempt's registry credentials on demand, and never stores them.

    `refusal` is the masters' most recent reason for denying credentials, or "" if they never did.
    """

    def __init__(self, assign: Assign, fetch_login: FetchLogin) -> None:
        self._assign = assign
        self._fetch_login = fetch_login
        self.refusal = ""

    async def login_for(self, image: str, auth: RegistryAuth | None) -> RegistryAuth | None:
        """Return the registry credentials with which to pull `image`, or None if there are none.

        The task's own credentials, `auth`, take precedence. Otherwise the masters are asked for the credentials that
        they store for the image's registry.
        """
        if auth is not None and auth.username:
            return await self._with_password(auth)
        try:
            return await self._kept_login(registry_of(image))
        except PistageError as error:
            if error.code is Code.STALE_FENCE:  # the masters no longer accept this attempt
                raise ExecutionError(FailureClass.LOST, str(error)) from None
            # Try the pull without credentials, because the image may be public.
            self.refusal = str(error)
            return None

    def explained(self, failure: ExecutionError) -> ExecutionError:
        """Add a hint to a failed image pull: why the masters refused to supply their registry credentials.

        Return a new error with the hint appended. Return `failure` unchanged if that error is not about a pull, or if
        no credentials were refused.
        """
        if not self.refusal or failure.failure is not FailureClass.PULL:
            return failure
        reason = f"{failure.reason}; the stored registry login was not used: {self.refusal}"
        return ExecutionError(failure.failure, reason)

    async def _with_password(self, auth: RegistryAuth) -> RegistryAuth:
        """Return the registry credentials `auth` from a pipeline file, with the actual password filled in.

        If `auth` has only a reference to a stored password, the password is fetched from the masters.
        """
        if not auth.password.startswith(KEPT_PASSWORD):
            return auth
        login = await self._fetch_login(self._assign, auth.password)
        return auth if login is None else replace(auth, password=login.password)

    async def _kept_login(self, registry: str) -> RegistryAuth | None:
        if registry not in self._assign.registries:
            return None
        login = await self._fetch_login(self._assign, registry)
        return None if login is None else auth_of(registry, login)


def auth_of(registry: str, login: RegistryLogin) -> RegistryAuth:
    """Convert a stored login into the credentials that engines expect."""
    return RegistryAuth(username=login.username, password=login.password, server_address=address_of(registry))


def mask_password(message: str, auth: RegistryAuth | None) -> str:
    """Return the error `message` with the registry password from `auth` masked.

    A registry may echo the password or the Basic auth header. The usual masking of the attempt's secrets would miss the
    password, which is fetched only for a pull and may be short.
    """
    if auth is None or not auth.password:
        return message
    masks = Masks([auth.password, f"{auth.username}:{auth.password}"])
    return masks.in_text(message).replace(auth.password, MASK.decode())
