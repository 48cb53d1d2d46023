"""API response types for login: the methods that a cluster offers, and the device login of `pistage login`."""

from typing import NotRequired, TypedDict

from pistage.api_types.access import LinkedAccount


class LoginOptions(TypedDict, total=False):
    """The login methods that the cluster offers.

    `sso` is the label for single sign-on, or null if it is not configured.
    """

    needs_login: bool
    takes_passwords: bool  # at least one local user exists
    takes_cluster_token: bool
    sso: str | None
    public_projects: list[str]


class AccountToLink(TypedDict, total=False):
    """An account to which the caller has logged in at the provider."""

    provider: str
    account_id: str
    logins: list[str]


class OwnAccounts(TypedDict, total=False):
    """The caller's linked accounts. `provider` and `label` are null if no provider offers a login."""

    provider: str | None  # the URL of the provider at which the caller can link an account
    label: str | None
    has_password: bool
    accounts: list[LinkedAccount]
    proven: NotRequired[AccountToLink]  # the account of the request's `proof`


class ProviderLogout(TypedDict, total=False):
    """The rest of a logout: the browser must open `logout_url` to end its session at the SSO provider."""

    logout_url: str


class NewDeviceLogin(TypedDict, total=False):
    """A newly started device login.

    The user confirms `code` on the page at `path`, and the terminal then exchanges `secret` for an API token.
    """

    code: str
    secret: str
    path: str
    url: NotRequired[str]  # full URL of that page, if `public_url` is set
    expires_in_s: int
    interval_s: float


class DeviceLogin(TypedDict, total=False):
    """A pending device login: the terminal's address, the age of its request, and the requested project.

    A null `project` means all of the user's projects.
    """

    code: str
    address: str
    is_same_address: bool
    age_s: int
    project: str | None


class TerminalToken(TypedDict, total=False):
    """The API token that a terminal receives after a successful login."""

    token: str
    id: str
    user: str
    project: str | None
    expires_at: str | None
