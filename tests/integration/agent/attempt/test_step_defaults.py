"""Which default variables and certificates an agent loads, and which of them an attempt gets."""

import ssl
from base64 import b64encode
from pathlib import Path
from typing import Any

import pytest
import trustme

from pistage.agent import step_defaults
from pistage.agent.attempt.step_defaults import AttemptDefaults
from pistage.agent.journal.entries import Journal, JournalEntry
from pistage.agent.logs.masking import Masks
from pistage.agent.runtimes.common.contract import AGENT_PASSWORD, CA_BUNDLE, ExecutionError
from pistage.agent.step_defaults import AgentDefaults
from pistage.config.services import AgentConfig
from pistage.core.attempt_events import Accepted
from pistage.core.plans.builds import ENGINE_HOST
from pistage.core.plans.plan import Attachment, Context, Service, StepSecret
from pistage.errors import PistageError
from pistage.value import replace
from tests.support.agent.fake_master import an_assign, script, task

PROXY = "http://proxy.test:3128"
WITH_LOGIN = "http://ann:s3cret%2Fword@proxy.test:3128"


def a_certificate(file: Path) -> bytes:
    file.write_bytes(pem := trustme.CA().cert_pem.bytes())
    return pem


@pytest.fixture(autouse=True)
def system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> bytes:
    monkeypatch.setattr(step_defaults, "_SYSTEM_BUNDLES", (str(tmp_path / "system.pem"),))
    return a_certificate(tmp_path / "system.pem")


def loaded(environ: dict[str, str], runtime: str = "docker", **given: Any) -> AgentDefaults:
    return AgentDefaults.load(AgentConfig.resolved({"runtime": runtime, "step_defaults": given}, {}), environ)


def an_entry(directory: Path, *, is_trusted: bool = True) -> JournalEntry:
    work = task(script("true"), services=(Service(name="db", image="postgres"),))
    return JournalEntry(Journal(directory), an_assign(work, is_trusted=is_trusted), boot="")


def test_proxy_is_passed_on_in_both_spellings_except_for_services(tmp_path: Path) -> None:
    agent = loaded({"HTTPS_PROXY": "http://other", "https_proxy": PROXY, "NO_PROXY": ".corp, 10.0.0.0/8", "KEY": "x"})
    env = AttemptDefaults(agent, an_entry(tmp_path)).under({}, {})
    direct = ".corp,10.0.0.0/8,localhost,127.0.0.1,::1,db"
    expected = {"https_proxy": PROXY, "HTTPS_PROXY": PROXY, "no_proxy": direct, "NO_PROXY": direct}
    assert {name: value for name, value in env.items() if value != CA_BUNDLE} == expected


def test_nothing_is_passed_on_without_a_proxy_or_with_inherit_off(tmp_path: Path) -> None:
    a_certificate(tmp_path / "own.pem")
    assert loaded({"NO_PROXY": "x", "SSL_CERT_FILE": str(tmp_path / "system.pem")}) == AgentDefaults()
    assert loaded({"HTTP_PROXY": PROXY, "SSL_CERT_FILE": str(tmp_path / "own.pem")}, inherit=False) == AgentDefaults()


def test_pipeline_variables_win_in_either_spelling(tmp_path: Path) -> None:
    agent = loaded({"http_proxy": PROXY, "https_proxy": PROXY}, env={"A": "agent", "B": "agent"})
    own = {"HTTP_PROXY": "", "no_proxy": "mine", "A": "own", "REQUESTS_CA_BUNDLE": "/mine.pem"}
    env = AttemptDefaults(agent, an_entry(tmp_path)).under(own, {"SSL_CERT_FILE": "a secret file"})
    assert env.items() >= (own | {"http_proxy": "", "NO_PROXY": "mine", "https_proxy": PROXY, "B": "agent"}).items()
    assert env.keys().isdisjoint({"SSL_CERT_FILE", "CURL_CA_BUNDLE", "PIP_CERT"})  # these would override the pipeline's


@pytest.mark.parametrize("proxy", ["http://127.0.0.1:3128", "ann:p/w@localhost:3128", "http://[::1]:3128/"])
def test_loopback_proxy_is_withheld_from_containers_with_a_note(proxy: str) -> None:
    agent = loaded({"HTTPS_PROXY": proxy})
    assert not agent.env and "HTTPS_PROXY is not passed on" in agent.notes[0]
    assert loaded({"HTTPS_PROXY": proxy}, "host").env["https_proxy"] == proxy
    repaired = loaded({"HTTPS_PROXY": proxy}, env={"HTTPS_PROXY": PROXY})
    assert (repaired.env["https_proxy"], repaired.notes) == (PROXY, ())


@pytest.mark.parametrize(("name", "reason"), [("ca.cer", "-inform der"), ("none", "No such file"), (".", "directory")])
def test_unusable_ssl_cert_file_is_ignored_with_a_warning(
    tmp_path: Path, system: bytes, caplog: pytest.LogCaptureFixture, name: str, reason: str
) -> None:
    (tmp_path / "ca.cer").write_bytes(ssl.PEM_cert_to_DER_cert(system.decode()))
    assert loaded({"HTTPS_PROXY": PROXY, "SSL_CERT_FILE": str(tmp_path / name)}).ca_bundle == system
    (warning,) = caplog.messages
    assert "SSL_CERT_FILE" in warning and str(tmp_path / name) in warning and reason in warning


def test_bundle_keeps_the_public_roots_and_has_no_private_key(tmp_path: Path, system: bytes) -> None:
    own, authority = a_certificate(tmp_path / "own.pem"), trustme.CA()
    (tmp_path / "ca.pem").write_bytes(authority.private_key_pem.bytes() + authority.cert_pem.bytes() + system)
    environ = {"SSL_CERT_FILE": str(tmp_path / "own.pem")}
    assert loaded({"HTTPS_PROXY": PROXY}).ca_bundle == system
    assert loaded(environ).ca_bundle == system + own
    assert loaded(environ, ca=tmp_path / "ca.pem").ca_bundle == system + own + authority.cert_pem.bytes()


def test_invalid_settings_are_rejected_without_showing_values(tmp_path: Path) -> None:
    (tmp_path / "text").write_text("no certificate")
    variables = ({"env": {"PISTAGE_TASK": "s3cret"}}, {"env": {"A=s3cret": None}})
    for given in ({"ca": tmp_path / "none"}, {"ca": tmp_path / "text"}, *variables):
        with pytest.raises(PistageError, match="step_defaults") as refusal:
            loaded({}, **given)
        assert "s3cret" not in str(refusal.value)


@pytest.mark.parametrize(
    ("proxy", "login", "hidden"),
    [
        (WITH_LOGIN, "ann:s3cret/word", "s3cret"),
        ("ann:un/esc@ped#word@proxy.test:3128", "ann:un/esc@ped#word", "ped#word"),
        ("http://a-long-token@proxy.test", "a-long-token:", "a-long-token"),
        ("http://ann:xyz@proxy.test", "ann:xyz", "xyz"),
    ],
)
def test_password_is_masked_for_trusted_runs_and_withheld_from_others(
    proxy: str, login: str, hidden: str, tmp_path: Path
) -> None:
    agent = loaded({"HTTPS_PROXY": proxy})
    trusted = AttemptDefaults(agent, an_entry(tmp_path))
    masks, header = Masks(trusted.secrets), b64encode(login.encode()).decode()
    assert trusted.under({}, {})["https_proxy"] == proxy
    assert hidden not in masks.in_text(proxy) + repr(trusted.for_runtime()) + repr(agent) + repr(trusted.provisions())
    assert header[:8] not in masks.in_text(f"Proxy-Authorization: Basic {header}")
    untrusted = AttemptDefaults(agent, an_entry(tmp_path, is_trusted=False))
    assert hidden not in f"{untrusted.under({}, {})}{untrusted.provisions().installer_env}{untrusted.for_runtime()}"
    assert "proxy.test" in untrusted.under({}, {})["https_proxy"]
    assert not untrusted.secrets and "only to trusted runs" in untrusted.notes[0]


def test_untrusted_runs_get_no_password_through_other_variables(tmp_path: Path) -> None:
    env = {
        "JAVA_OPTS": "-Dhttps.proxyPassword=s3cret/word",
        "INDEX": "https://bot:t0ken@index.test/a@b",
        "A": "ssh://git@x",
    }
    given = AttemptDefaults(loaded({"HTTPS_PROXY": WITH_LOGIN}, env=env), an_entry(tmp_path, is_trusted=False))
    got = given.under({}, {})
    assert [got.get(name) for name in env] == [None, "https://index.test/a@b", "ssh://git@x"]


@pytest.mark.parametrize(
    ("name", "value", "public"),
    [
        ("PIP_INDEX_URL", "https://s3cret-word@index.test/simple", "https://index.test/simple"),
        ("PIP_INDEX_URL", "https://ann@site.test:s3cret-word@index.test/", "https://index.test/"),
        ("npm_config_https_proxy", "ann:s3cret-word@proxy.test:3128", "proxy.test:3128"),
        ("GRADLE_OPTS", "-Dhttps.proxyHost=proxy.test -Dhttps.proxyPassword='s3cret-word' -Xmx1g", None),
    ],
)
def test_password_that_no_proxy_variable_repeats_is_a_secret_too(
    name: str, value: str, public: str | None, tmp_path: Path
) -> None:
    agent = loaded({}, env={name: value})
    assert "s3cret" not in Masks(agent.secrets).in_text(value)
    assert AttemptDefaults(agent, an_entry(tmp_path, is_trusted=False)).under({}, {}).get(name) == public


def test_token_in_the_path_of_a_conda_channel_is_a_password() -> None:
    agent = loaded({}, env={"CONDA_CHANNELS": "https://mirror.test/t/ab-12345678/forge"})
    assert "ab-12345678" in agent.secrets
    assert agent.without_logins().env == {"CONDA_CHANNELS": "https://mirror.test/forge"}


def test_empty_login_and_other_uses_of_an_at_sign_are_no_secrets() -> None:
    env = {"DSN": "postgres://ann@db/shop", "SITE": '{"url":"https://site.test","mail":"ann@site.test"}'}
    agent = loaded({"HTTPS_PROXY": "http://:@proxy.test"}, env=env)  # makes curl and Git use Kerberos
    assert not agent.secrets and agent.without_logins() == agent


@pytest.mark.parametrize("had_defaults", [True, False])
async def test_restarted_agent_follows_how_the_containers_were_created(had_defaults: bool, tmp_path: Path) -> None:
    agent, journal = loaded({"HTTPS_PROXY": WITH_LOGIN}), Journal(tmp_path / "journal")
    journal.load()
    entry = await journal.begin(an_entry(tmp_path).assign)
    AttemptDefaults(agent if had_defaults else AgentDefaults(), entry).record()
    entry.add_event(Accepted(at=1, attempt_id=entry.attempt_id, fence=1, runtime="docker"))
    journal.close()
    resumed = AttemptDefaults(agent, entry)
    env, (service,) = resumed.under({}, {}), resumed.for_runtime().task.services
    assert ("SSL_CERT_FILE" in env, env["HTTPS_PROXY"] == WITH_LOGIN, bool(service.secrets)) == (had_defaults,) * 3


@pytest.mark.parametrize("proxy", [WITH_LOGIN.replace("s3cret", "changed"), PROXY], ids=["changed", "removed"])
async def test_restarted_agent_refuses_an_attempt_whose_password_it_cannot_mask(proxy: str, tmp_path: Path) -> None:
    agent, journal = loaded({"HTTPS_PROXY": WITH_LOGIN}), Journal(tmp_path / "journal")
    journal.load()
    entry = await journal.begin(an_entry(tmp_path).assign)
    AttemptDefaults(agent, entry).record()
    entry.add_event(Accepted(at=1, attempt_id=entry.attempt_id, fence=1, runtime="docker"))
    journal.close()
    AttemptDefaults(agent, entry).check_passwords()
    with pytest.raises(ExecutionError, match="cannot be masked"):
        AttemptDefaults(loaded({"HTTPS_PROXY": proxy}), entry).check_passwords()


def test_every_service_alias_and_private_engine_bypasses_the_proxy(tmp_path: Path) -> None:
    front, back = Attachment(network="front", aliases=("web", "www")), Attachment(network="back", aliases=("api",))
    contexts = (
        Context(id="c1", image="busybox", networks=(front, back)),
        Context(id="c2", image="busybox", networks=(replace(back, aliases=("api", "worker")),)),
    )
    services = tuple(Service(name=name, image=name) for name in ("db", "queue"))
    work = task(script("true"), contexts=contexts, services=services, has_docker=True)
    entry = JournalEntry(Journal(tmp_path), an_assign(work), boot="")
    env = AttemptDefaults(loaded({"HTTPS_PROXY": PROXY}), entry).under({}, {})
    assert env["NO_PROXY"] == f"localhost,127.0.0.1,::1,db,queue,{ENGINE_HOST},web,www,api,worker"
    assert AttemptDefaults(loaded({"HTTPS_PROXY": PROXY, "NO_PROXY": "a,*"}), entry).under({}, {})["NO_PROXY"] == "*"


def test_agent_without_defaults_adds_nothing(tmp_path: Path) -> None:
    defaults = AttemptDefaults(AgentDefaults(), an_entry(tmp_path))
    defaults.check_passwords()
    assert defaults.under({"HTTP_PROXY": PROXY}, {}) == {"HTTP_PROXY": PROXY}


@pytest.mark.parametrize(("proxy", "is_trusted"), [(WITH_LOGIN, True), (PROXY, False)])
def test_run_from_which_nothing_is_withheld_gets_only_the_agents_notes(
    proxy: str, is_trusted: bool, tmp_path: Path
) -> None:
    agent = replace(loaded({"HTTPS_PROXY": proxy}), notes=("one", "two"))
    assert AttemptDefaults(agent, an_entry(tmp_path, is_trusted=is_trusted)).notes == ("one", "two")


@pytest.mark.parametrize(("is_trusted", "added"), [(True, (AGENT_PASSWORD,)), (False, ())])
def test_password_joins_the_secrets_of_steps_and_services(
    is_trusted: bool, added: tuple[StepSecret, ...], tmp_path: Path
) -> None:
    own = (StepSecret(variable="KEY", name="key"),)
    work = task(replace(script("true"), secrets=own), services=(Service(name="db", image="db", secrets=own),))
    entry = JournalEntry(Journal(tmp_path), an_assign(work, is_trusted=is_trusted), boot="")
    given = AttemptDefaults(loaded({"HTTPS_PROXY": WITH_LOGIN}), entry).for_runtime().task
    assert [one.secrets for one in (*given.steps(), *given.services)] == [own + added] * 2


@pytest.mark.parametrize("agent", [AgentDefaults(ca_bundle=b"pem"), AgentDefaults(env={"https_proxy": WITH_LOGIN})])
async def test_bundle_and_password_each_survive_a_restart_alone(agent: AgentDefaults, tmp_path: Path) -> None:
    journal = Journal(tmp_path / "journal")
    journal.load()
    entry = await journal.begin(an_entry(tmp_path).assign)
    (before := AttemptDefaults(agent, entry)).record()
    entry.add_event(Accepted(at=1, attempt_id=entry.attempt_id, fence=1, runtime="docker"))
    journal.close()
    assert AttemptDefaults(agent, entry).under({}, {}) == before.under({}, {})
