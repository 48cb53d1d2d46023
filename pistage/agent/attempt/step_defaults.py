"""Applies the agent's default variables and CA bundle to one attempt, and withholds passwords from untrusted runs."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import Final

from pistage.agent.journal.entries import JournalEntry
from pistage.agent.runtimes.common.contract import AGENT_PASSWORD, CA_BUNDLE, ExecutionError, Provisions
from pistage.agent.step_defaults import NO_PROXY, PROXIES, AgentDefaults
from pistage.core.attempt_events import Accepted
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import FailureClass, Service
from pistage.core.plans.transforms import with_steps, without_publish_steps
from pistage.value import Frozen, replace
from pistage.wire import Assign

_CONTAINER_SETUP: Final = "defaults"  # journal key: the fields of a `_ContainerSetup`, as a list
_PASSWORDS: Final = "default-passwords"  # journal key: the fingerprints of the passwords that containers got
_LOOPBACK: Final = ("localhost", "127.0.0.1", "::1")
_OVERRIDES_NOTHING: Final = ""
#: The variables that name the CA bundle, each with the variable that it overrides. For example, curl ignores
#: SSL_CERT_FILE if CURL_CA_BUNDLE is set. So a step that sets its own SSL_CERT_FILE gets no default CURL_CA_BUNDLE.
_CA_VARIABLES: Final = {
    "SSL_CERT_FILE": _OVERRIDES_NOTHING,  # OpenSSL, Python, Go, Ruby
    "CURL_CA_BUNDLE": "SSL_CERT_FILE",
    "REQUESTS_CA_BUNDLE": "CURL_CA_BUNDLE",
    "PIP_CERT": "REQUESTS_CA_BUNDLE",
    "GIT_SSL_CAINFO": _OVERRIDES_NOTHING,
    "NODE_EXTRA_CA_CERTS": _OVERRIDES_NOTHING,
    "CARGO_HTTP_CAINFO": _OVERRIDES_NOTHING,
    "AWS_CA_BUNDLE": _OVERRIDES_NOTHING,
}
_PASSWORDS_WITHHELD_NOTE: Final = (
    "the passwords in the agent's proxy and default variables are given only to trusted runs"
)


class _ContainerSetup(Frozen):
    """What an attempt's containers get from the agent's defaults. This is fixed when the containers are created."""

    has_ca_bundle: bool
    has_passwords: bool


class AttemptDefaults:
    """The variables and the CA bundle that one attempt gets from its agent.

    The attribute `secrets` holds the passwords in these variables, and the caller must mask them in logs. It is empty
    for an untrusted run, which could otherwise print a guessed password and see whether the log masks it.

    `notes` explain to users what is missing from the defaults.
    """

    def __init__(self, agent: AgentDefaults, entry: JournalEntry) -> None:
        self._entry = entry
        assign = entry.assign
        self.secrets = agent.secrets if assign.is_trusted else frozenset()
        withheld_notes = [_PASSWORDS_WITHHELD_NOTE] if agent.secrets and not assign.is_trusted else []
        self.notes = (*agent.notes, *withheld_notes)
        available = _ContainerSetup(has_ca_bundle=bool(agent.ca_bundle), has_passwords=bool(self.secrets))
        self._setup = _choose_setup(entry, available)
        self._bundle = agent.ca_bundle if self._setup.has_ca_bundle else b""
        defaults = _with_proxy_exceptions(agent, assign)
        self._public_env = defaults.without_logins().env
        self._step_env = defaults.env if self._setup.has_passwords else self._public_env

    def record(self) -> None:
        """Record how containers are set up, for a restarted agent. Call this before the attempt is accepted."""
        if self._setup.has_ca_bundle or self._setup.has_passwords:
            self._entry.write(_CONTAINER_SETUP, [self._setup.has_ca_bundle, self._setup.has_passwords])
        if self._setup.has_passwords:
            self._entry.write(_PASSWORDS, self._fingerprints())

    def check_passwords(self) -> None:
        """Raise ExecutionError if containers got a password that a restarted agent lacks, and so cannot mask."""
        in_containers = set(self._entry.read(_PASSWORDS) or ())
        if not in_containers.issubset(self._fingerprints()):
            reason = "the agent restarted without a password that the steps have, so their logs cannot be masked"
            raise ExecutionError(FailureClass.LOST, reason)

    def _fingerprints(self) -> list[str]:
        """Return a short, salted hash of each password, so that the journal can identify it without storing it."""
        salted = (f"{self._entry.attempt_id} {secret}".encode(errors="surrogateescape") for secret in self.secrets)
        return sorted(hashlib.sha256(one).hexdigest()[:8] for one in salted)

    def under(self, own: Mapping[str, str], files: Mapping[str, str], *, is_public: bool = False) -> dict[str, str]:
        """Return the variables `own` plus the defaults that they do not override. `files` are the secret files.

        With `is_public`, the defaults contain no passwords.
        """
        own_names = {*own, *files}
        env = {}
        if self._bundle:
            env = {name: CA_BUNDLE for name, overridden in _CA_VARIABLES.items() if overridden not in own_names}
        env |= self._public_env if is_public else self._step_env
        # A proxy variable has a lowercase and an uppercase spelling. Setting either in `own` replaces both defaults.
        for name in (*PROXIES, NO_PROXY):
            own_value = own.get(name, own.get(name.upper()))
            if name in env and own_value is not None:
                env[name] = env[name.upper()] = own_value
        return {name: value for name, value in env.items() if name not in own_names} | dict(own)

    def provisions(self) -> Provisions:
        """Return the CA bundle that the runtime must put into containers, and the variables for installers like pip."""
        return Provisions(ca_bundle=self._bundle, installer_env=self.under(own={}, files={}))

    def for_runtime(self) -> Assign:
        """Return the assignment from which the runtime decides how to create containers.

        If the defaults contain a password, the marker secret `AGENT_PASSWORD` is added to every step and service. The
        runtime then protects the password as it protects secrets.

        Each service also gets the default variables. These contain no passwords, because a runtime may store a
        service's variables in the container's configuration.
        """
        task = without_publish_steps(self._entry.assign.task)
        if self._setup.has_passwords:
            body = with_steps(task.body, lambda step: replace(step, secrets=(*step.secrets, AGENT_PASSWORD)))
            task = replace(task, body=body)
        services = tuple(map(self._service_with_defaults, task.services))
        return replace(self._entry.assign, task=replace(task, services=services))

    def _service_with_defaults(self, service: Service) -> Service:
        secrets = (*service.secrets, AGENT_PASSWORD) if self._setup.has_passwords else service.secrets
        return replace(service, env=self.under(service.env, files={}, is_public=True), secrets=secrets)


def _choose_setup(entry: JournalEntry, available: _ContainerSetup) -> _ContainerSetup:
    """Return the setup of an attempt's containers, given what this agent process has `available`.

    If the attempt was accepted before, an earlier process with another version or other settings may have created the
    containers. The setup that it recorded then still applies.
    """
    if not any(isinstance(event, Accepted) for event in entry.events):
        return available
    had_ca_bundle, had_passwords = entry.read(_CONTAINER_SETUP) or (False, False)  # two False are not recorded
    return _ContainerSetup(
        has_ca_bundle=had_ca_bundle and available.has_ca_bundle,
        has_passwords=had_passwords,  # `check_passwords` fails the attempt if this process lacks one of them
    )


def _with_proxy_exceptions(agent: AgentDefaults, assign: Assign) -> AgentDefaults:
    """If the defaults set a proxy, extend their NO_PROXY so that the task's containers reach each other directly."""
    if not any(agent.env.get(name) for name in PROXIES):
        return agent
    direct = _no_proxy(agent.env.get(NO_PROXY, ""), assign)
    return replace(agent, env={**agent.env, NO_PROXY: direct, NO_PROXY.upper(): direct})


def _no_proxy(listed: str, assign: Assign) -> str:
    """Add loopback and the host names of the task's containers to a NO_PROXY list."""
    hosts = listed.replace(",", " ").split()
    if "*" in hosts:  # most tools understand only a lone asterisk
        return "*"
    hosts += _LOOPBACK
    hosts += [service.name for service in assign.task.services]
    if assign.task.has_docker:
        hosts.append(ENGINE_HOST)
    for context in assign.task.contexts:
        for network in context.networks:
            hosts += network.aliases
    return ",".join(dict.fromkeys(hosts))
