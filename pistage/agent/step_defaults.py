"""Loads the variables and the CA bundle that an agent gives to all steps, services and package installers.

They come from the `step_defaults` setting, and from the agent's own proxy variables and SSL_CERT_FILE.
"""

from __future__ import annotations

import logging
import re
import ssl
from base64 import b64encode
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final
from urllib.parse import unquote, urlsplit

from pistage.config.addresses import is_loopback
from pistage.config.services import AgentConfig
from pistage.core import limits
from pistage.core.runtimes import WITH_IMAGES
from pistage.core.values.pem import certificates_in
from pistage.errors import PistageError
from pistage.files import read_certificates, tls_trusting
from pistage.value import Frozen, Hidden, field, replace

log = logging.getLogger(__name__)

#: The variables that name a proxy. Each also has an uppercase spelling, because tools differ in which one they read.
PROXIES: Final = ("http_proxy", "https_proxy", "ftp_proxy", "all_proxy")
NO_PROXY: Final = "no_proxy"
#: The system's CA bundle on Debian and Alpine, Red Hat, SUSE and macOS.
_SYSTEM_BUNDLES: Final = (
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
)
_CERTIFICATE: Final = re.compile(r"-----BEGIN .*?-----END [A-Z0-9 ]+-----\n", re.DOTALL)
#: `user:password` in `http://user:password@proxy:3128`. The scheme is optional, and the password may contain `@`.
_PROXY_LOGIN: Final = re.compile(r"^(?>(?:\w+://)?)(.+)@")
#: `user:password` in `https://user:password@host/`. The user may be an unescaped email address.
_URL_LOGIN: Final = re.compile(r'://([^\s/:"]*:[^\s/]+)@')
#: `token` in `https://token@host/`, unless a second `@` follows. With other schemes, a lone name is a user.
_URL_TOKEN: Final = re.compile(r"https?://([\w.~%+=-]+)@(?![^\s/]*@)")
#: `token` in `https://conda.example.org/t/token/channel`.
_CONDA_TOKEN: Final = re.compile(r"/t/([\w-]+)/")
#: `password` in `-Dhttps.proxyPassword=password`.
_JAVA_PASSWORD: Final = re.compile(r"""\.proxyPassword=["']?([^\s"']+)""")
_UNREACHABLE: Final = (
    "the agent's {} is not passed on, because containers cannot reach the agent's loopback address; "
    "set a reachable address in the agent's step_defaults.env"
)


class AgentDefaults(Frozen):
    """The variables and the CA bundle of an agent. `notes` explain to users what is missing from them."""

    env: Hidden[Mapping[str, str]] = field(default_factory=dict)
    ca_bundle: Hidden[bytes] = b""
    notes: tuple[str, ...] = ()

    @classmethod
    def load(cls, settings: AgentConfig, environ: Mapping[str, str]) -> AgentDefaults:
        """Combine the setting with the agent's environment. Raise PistageError `usage` for an invalid CA file."""
        defaults = settings.step_defaults
        inherited = _proxy_variables(environ) if defaults.inherit else {}
        configured = {**defaults.env, **_proxy_variables(defaults.env)}  # adds the other spelling of proxy variables
        is_behind_proxy = any(inherited.get(name) for name in PROXIES)
        notes = _remove_local_proxies(inherited, configured) if settings.runtime in WITH_IMAGES else []
        env = inherited | configured
        if not any(env.get(name) for name in PROXIES):
            env = configured  # without a proxy, the inherited `no_proxy` is not passed on
        trusted = _inherited_certificates(environ.get("SSL_CERT_FILE", "")) if defaults.inherit else []
        return cls(
            env=env, ca_bundle=_bundle(defaults.ca, trusted, is_behind_proxy=is_behind_proxy), notes=tuple(notes)
        )

    @property
    def secrets(self) -> frozenset[str]:
        """Return the strings to mask in logs, so that the logins in the variables stay secret."""
        found: set[str] = set()
        for login, password in self._logins():
            found.update(_forms_to_mask(login, password))
        return frozenset(found)

    def without_logins(self) -> AgentDefaults:
        """Remove the logins from URLs, and drop other variables that repeat a password, such as Java's options."""
        passwords = set[str]()
        for _, password in self._logins():
            if password:
                passwords |= {password, unquote(password)}
        env = {}
        for name, value in self.env.items():
            public = _without_logins_in_urls(name, value)
            is_proxy_variable = name.lower() in (*PROXIES, NO_PROXY)  # kept even if its host contains a password's text
            if is_proxy_variable or not any(password in public for password in passwords):
                env[name] = public
        return replace(self, env=env)

    def _logins(self) -> Iterator[tuple[str, str]]:
        """Yield each login with its password. A login without a colon is a token, and counts as the password."""
        for name, value in self.env.items():
            for login in _logins_in(name, value):
                _, colon, password = login.partition(":")
                yield login, password if colon else login


def load_system_bundle() -> bytes:
    """Return the certificates that this machine trusts, as PEM. Windows has them in no file."""
    bundle = _bundle(None, [], is_behind_proxy=True)  # the flag makes it return the system's roots on their own
    if bundle:
        return bundle
    return "".join(map(ssl.DER_cert_to_PEM_cert, tls_trusting("").get_ca_certs(binary_form=True))).encode()


def _remove_local_proxies(inherited: dict[str, str], configured: Mapping[str, str]) -> list[str]:
    """Remove from `inherited` the proxies on this machine, which containers cannot reach. Return a note for each.

    A proxy variable that is also in `configured` is left alone, because the configured value replaces it.
    """
    notes = []
    for name in PROXIES:
        if name not in configured and _is_local(inherited.get(name, "")):
            del inherited[name], inherited[name.upper()]
            notes.append(_UNREACHABLE.format(name.upper()))
    return notes


def _forms_to_mask(login: str, password: str) -> Iterator[str]:
    """Yield the forms in which a login, such as `user:p%40ss`, or its password may appear in a log."""
    yield password
    yield unquote(password)
    yield login
    # HTTP Basic authentication sends "user:password" in Base64. A token is sent as a user without a password.
    basic_pair = unquote(login if ":" in login else f"{login}:")
    yield basic_pair
    yield b64encode(basic_pair.encode()).decode()
    # Git's errors show a login only up to its first unescaped `/`, `?` or `#`.
    yield re.split("[/?#]", login)[0]
    # A password that is too short to be masked on its own is masked together with its surroundings in the URL.
    if len(password) < limits.MASK_CHARS_MIN:
        yield f"//{login}@"


def _without_logins_in_urls(name: str, value: str) -> str:
    """Return a variable's value without the `LOGIN@` in its URLs, and without Conda's `/t/TOKEN`."""
    public = value
    for login in _logins_in(name, value):
        public = public.replace(f"{login}@", "").replace(f"/t/{login}/", "/")
    return public


def _logins_in(name: str, value: str) -> list[str]:
    """Return the credentials in a variable's value. Each is `user:password`, or a lone token or password."""
    is_proxy = name.lower().endswith("_proxy")
    patterns = [_PROXY_LOGIN] if is_proxy else [_URL_LOGIN, _URL_TOKEN, _JAVA_PASSWORD]
    if name == "CONDA_CHANNELS":
        patterns.append(_CONDA_TOKEN)
    logins = (login for pattern in patterns for login in pattern.findall(value))
    return [login for login in logins if login != ":"]  # `http://:@proxy` selects Kerberos, and has no secret


def _proxy_variables(env: Mapping[str, str]) -> dict[str, str]:
    """Return the proxy variables of `env` in both spellings. Lowercase takes precedence, as for the agent itself."""
    variables = {}
    for name in (*PROXIES, NO_PROXY):
        value = env.get(name, env.get(name.upper()))
        if value is not None:
            variables[name] = variables[name.upper()] = value
    return variables


def _is_local(proxy: str) -> bool:
    """Return whether the proxy `[scheme://][login@]host[:port]` has an address that means this machine."""
    with suppress(ValueError):
        host_and_port = re.split("@|://", proxy)[-1]
        host = urlsplit("//" + host_and_port).hostname or ""
        return is_loopback(host) or host in {"0.0.0.0", "::"}
    return False


def _bundle(file: Path | None, trusted: list[str], *, is_behind_proxy: bool) -> bytes:
    """Return a CA bundle with the system's root certificates, those in `trusted` and those in `file`.

    The system's certificates are included because most tools trust only the bundle once they are given one.

    Return b"" if steps need no bundle. They need one if `file` is set, if `trusted` has a certificate that the system
    lacks, or if the agent is behind a proxy, whose CA may be among the system's certificates.
    """
    if file is not None:
        configured = read_certificates(file, what="step_defaults.ca")
        tls_trusting(configured, what=f"step_defaults.ca {file}")  # raises if the certificates are invalid
        trusted = [*trusted, *_CERTIFICATE.findall(configured)]
    if not trusted and not is_behind_proxy:
        return b""
    paths = (*_SYSTEM_BUNDLES, ssl.get_default_verify_paths().openssl_cafile)
    system = next(filter(None, map(_certificates_of, paths)), [])  # from the first file that has certificates
    adds_certificates = bool(set(trusted) - set(system))
    is_needed = file is not None or is_behind_proxy or adds_certificates
    return "".join(dict.fromkeys([*system, *trusted])).encode() if is_needed else b""


def _inherited_certificates(file: str) -> list[str]:
    """Return the certificates in SSL_CERT_FILE. Warn about an unusable file, which OpenSSL ignores silently."""
    try:
        return _CERTIFICATE.findall(read_certificates(file)) if file else []
    except PistageError as error:
        log.warning("steps get no certificates from SSL_CERT_FILE: %s", error)
        return []


def _certificates_of(path: str) -> list[str]:
    try:
        return _CERTIFICATE.findall(certificates_in(Path(path).read_bytes()))
    except OSError:
        return []
