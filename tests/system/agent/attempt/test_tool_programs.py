"""What a tool adds to a step, with the real micromamba and packages that are shaped like those of conda-forge."""

import base64
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trustme

from pistage.agent.tools.trust_store import java_trust_store
from pistage.core.attempt_events import AttemptWaits, Finished
from pistage.core.model import State
from pistage.core.plans.artifacts_and_caches import Cache
from pistage.core.plans.build_storage import short_hash
from pistage.core.plans.plan import FailureClass, Step
from pistage.core.plans.tools import TOOLS_KEY, ToolSet, tools_directory, with_own_variables
from tests.support.agent.conda_channel import CHANNEL, Package, channel_service, put_micromamba_on_path
from tests.support.agent.fake_master import FakeMaster, script, task
from tests.support.agent.fixtures import StartAgent, StopAgent, nothing_left

pytestmark = [pytest.mark.engine, pytest.mark.micromamba]


def program(text: str) -> str:
    return f"#!/bin/sh\n{text}\n"


def node(version: str) -> str:
    """Return a Node.js that prints its version, and runs shell scripts with it in $ON."""
    return program(f'[ "$1" != -v ] || exec echo v{version}; export ON={version}; exec sh "$@"')


def java(version: str) -> str:
    return program(f"""echo 'openjdk version "{version}"' >&2""")


def in_image(name: str, text: str) -> str:
    """Return a script that adds a program to the image."""
    return f"cat >/bin/{name} <<'END'\n{text}END\nchmod +x /bin/{name}\n"


PYTHON = program('echo $(cat "$(dirname "$(readlink -f "$0")")"/../lib/python3/site-packages/*)')
MODULES = "lib/python3/site-packages"
PACKAGES = (
    Package("zstd", "5", {}, ["zstd-tools 5"]),
    Package(
        "zstd-tools", "5", {"bin/zstd": program("echo conda"), "etc/conda/activate.d/zstd.sh": "export ZSTD=conda"}
    ),
    Package("nodejs", "24.1", {"bin/node": node("24.1.0")}, ["zstd"]),
    Package("nodejs", "22.3", {"bin/node": node("22.3.0")}, ["zstd"]),
    Package(
        "pnpm",
        "10",
        {
            "bin/pnpm": "#!/usr/bin/env node\necho $ON $(node -v)\n",
            "lib/node_modules/pnpm/package.json": '{"engines": {"node": "^18.12 || >=20"}}',
        },
        ["nodejs >=24,<25"],
    ),
    Package(
        "openjdk",
        "25",
        {
            "bin/java": java("25.0.1"),
            "lib/jvm/bin/java": java("25.0.1"),
            "lib/jvm/lib/security/cacerts": "own",
            "etc/conda/activate.d/openjdk.sh": 'export JAVA_HOME="$CONDA_PREFIX/lib/jvm" OTHER=package',
        },
    ),
    Package("gradle", "9", {"bin/gradle": program('"${JAVA_HOME:+$JAVA_HOME/bin/}java" 2>&1')}, ["openjdk >=17"]),
    Package(
        "openjdk",
        "8",
        {"bin/java": java("1.8.0_4"), "etc/conda/activate.d/openjdk.sh": "export JAVA_HOME=$CONDA_PREFIX"},
    ),
    Package("gradle", "8", {"bin/gradle": program('echo old; "$JAVA_HOME/bin/java" 2>&1')}, ["openjdk >=8"]),
    Package("libgcc", "15", {"lib/libgcc.so": "", "lib/libgcc.so.1": ""}),
    Package("libsodium", "1", {"lib/libsodium.so": ""}),
    Package("geos", "3", {"bin/geosop": program(":"), "lib/libgeos.so": "", "lib/libgeos.so.1": ""}, ["libgcc"]),
    Package("pip", "26", {"bin/pip": program("echo pip")}),
    *(Package("python", one, {"bin/python": PYTHON, f"{MODULES}/a": f"{one}\n"}, ["zstd"]) for one in ("3.12", "3.14")),
    Package("pyyaml", "6", {f"{MODULES}/yaml": "yaml\n"}, ["python"]),
    Package("pytest", "9", {f"{MODULES}/test": "test\n", "bin/pytest": program("echo pytest")}, ["python"]),
    Package(
        "go", "1.26", {"go/bin/go": program("echo ${CGO_ENABLED:-1}"), "bin/go": program('exec $GOROOT/bin/go "$@"')}
    ),
)


def tools(**versions: str) -> ToolSet:
    return tuple(sorted(versions.items()))


@pytest.fixture(autouse=True)
def micromamba(monkeypatch: pytest.MonkeyPatch) -> None:
    put_micromamba_on_path(monkeypatch)


@pytest.fixture
async def agent(start_agent: StartAgent, engine: str) -> AsyncIterator[None]:
    started = await start_agent(
        "docker", engine=engine, pull="never", step_defaults={"env": {"CONDA_CHANNELS": CHANNEL}}
    )
    yield
    await nothing_left(engine, started.agent_id)


async def finished(master: FakeMaster, *steps: Step, has_channel: bool = True) -> Finished:
    services = (channel_service("1", others=PACKAGES),) if has_channel else ()
    return await master.run(task(*steps, image="glibc:1", services=services), is_trusted=True, shows_pulls=True)


async def printed(master: FakeMaster, *steps: Step, has_channel: bool = True) -> list[str]:
    """Return the output of each step as one line."""
    end = await finished(master, *steps, has_channel=has_channel)
    assert end.result.state is State.SUCCEEDED, (
        end.result.reason,
        [master.stderr(end.attempt_id, one.id) for one in steps],
    )
    return [" ".join(master.stdout(end.attempt_id, one.id).decode().split()) for one in steps]


@pytest.mark.usefixtures("agent")
async def test_tool_runs_on_the_language_of_the_step_unless_that_is_too_old(master: FakeMaster) -> None:
    both, run = tools(pnpm="*", gradle="*"), "pnpm; gradle; echo ${JAVA_HOME:-none}"
    steps = (
        script(run, tools=both),
        script(in_image("node", node("18.20.4")) + in_image("java", java("17.0.2")) + run, id="2", tools=both),
        script(in_image("node", node("18.11.0")) + in_image("java", java("1.8.0_4")) + run, id="3", tools=both),
        script("pnpm", id="4", tools=tools(pnpm="*", node="22")),
    )
    assert await printed(master, *steps) == [
        '24.1.0 v24.1.0 openjdk version "25.0.1" none',
        '18.20.4 v18.20.4 openjdk version "17.0.2" none',
        '24.1.0 v18.11.0 openjdk version "25.0.1" none',
        "22.3.0 v22.3.0",
    ]
    progress = [one.reason for one in master.events if isinstance(one, AttemptWaits)]
    assert "installing tools (2 of 3): nodejs 22" in progress and progress[-1] == ""


@pytest.mark.usefixtures("agent")
async def test_named_java_is_never_replaced(master: FakeMaster) -> None:
    step = script("gradle", tools=tools(java="8", gradle="*"))
    assert await printed(master, step) == ['old openjdk version "1.8.0_4"']


@pytest.mark.usefixtures("agent")
async def test_named_python_has_the_libraries_of_named_packages(master: FakeMaster) -> None:
    run = f"cd {tools_directory(tools(python='3.12'))}/env/lib; ls -L"
    for has_channel in (True, False):
        step = script(run, tools=tools(python="3.12", libsodium="*", geos="*"), user="1000")
        (line,) = await printed(master, step, has_channel=has_channel)
        assert line == "libgcc.so.1 libgeos.so libgeos.so.1 libsodium.so python3"
    step = script(run, tools=tools(python="3.12", libsodium="*"), user="1000")
    assert await printed(master, step, has_channel=False) == ["libsodium.so python3"]


@pytest.mark.usefixtures("agent")
async def test_dependencies_come_last_and_additions_first(master: FakeMaster) -> None:
    run = "zstd; echo ${ZSTD:-unset}"
    add = 'python=$(command -v python); cp "${python%/*}/pip" "${python%/*}/black"; black'
    steps = (
        script("zstd", tools=tools(python="3.12")),
        script(in_image("zstd", program("echo image")) + run, id="2", tools=tools(python="3.12")),
        script(run, id="3", tools=tools(python="3.12", zstd="*")),
        script(in_image("black", program("echo image")) + add, id="4", tools=tools(python="3.12")),
    )
    assert await printed(master, *steps) == ["conda", "image unset", "conda conda", "pip"]


@pytest.mark.usefixtures("agent")
async def test_tool_has_one_path_and_its_libraries(master: FakeMaster) -> None:
    python, where = tools_directory(tools(python="3.12")), "command -v python; python"
    every = tools(python="3.12", pyyaml="*", pytest="*", hello="1")
    former = f"{tools_directory(every)}/env/bin/python"  # in the virtual environments of Pistage 0.6
    pytest_path = f"{tools_directory(tools(pytest='*'))}/bin/pytest"
    for has_channel in (True, False):
        step = script(f"{where}; {former}; command -v pytest", tools=every)
        (line,) = await printed(master, step, has_channel=has_channel)
        assert line == f"{python}/env/bin/python 3.12 test yaml 3.12 test yaml {pytest_path}"
    assert await printed(master, script(where, tools=tools(python="3.12"))) == [f"{python}/env/bin/python 3.12"]
    # A new combination of cached tools needs no channel.
    step = script(where, tools=tools(python="3.12", hello="1"))
    assert await printed(master, step, has_channel=False) == [f"{python}/env/bin/python 3.12"]
    step = script("command -v pytest; python", tools=tools(pytest="*", pyyaml="*"))
    assert await printed(master, step) == [f"{pytest_path} 3.14 test yaml"]


@pytest.mark.usefixtures("agent")
async def test_exported_path_keeps_its_order(master: FakeMaster) -> None:
    named = tools(java="*", python="3.12")
    export = 'export PATH="/venv/bin:$JAVA_HOME/bin:$PATH"; echo $PATH; printf %s "$PATH" >"$PISTAGE_ENV/PATH"'
    steps = script(export, tools=named), script("echo $PATH", id="2", tools=named)
    services = (channel_service(others=PACKAGES),)
    end = await master.run(task(*steps, image="glibc:1", names_env=True, services=services), is_trusted=True)
    assert master.stdout(end.attempt_id).startswith(b"/venv/bin:/pistage/tools-")
    assert master.stdout(end.attempt_id, "2") == master.stdout(end.attempt_id)


@pytest.mark.usefixtures("agent")
async def test_own_variables_win_and_inherited_ones_lose(master: FakeMaster) -> None:
    env = with_own_variables({"JAVA_HOME": "/o w'n $x", "OTHER": "inherited", "CONDA_PREFIX": "/opt"}, ["JAVA_HOME"])
    step = script('echo "$JAVA_HOME" $OTHER $CONDA_PREFIX $PISTAGE_OWN_VARIABLES', tools=tools(java="*"), env=env)
    assert await printed(master, step) == ["/o w'n $x package /opt"]


@pytest.mark.usefixtures("agent")
async def test_go_and_the_compiler_behave_like_the_official_ones(master: FakeMaster) -> None:
    cases = "go; GOOS=darwin go; GOARCH=s390x $GOROOT/bin/go; GOOS=darwin CGO_ENABLED=1 go"
    saved = "echo GOOS=plan9 >/tmp/env; GOENV=/tmp/env go; $(uname -m)-conda-linux-gnu-gcc"
    steps = (
        script("go", tools=tools(go="*")),
        script(f"{in_image('gcc', program('echo gcc'))}{cases}; {saved}", id="2", tools=tools(go="*")),
    )
    assert await printed(master, *steps) == ["0", "1 0 0 1 0 gcc"]


async def test_cached_java_trusts_the_present_ca_of_its_agent(
    master: FakeMaster, start_agent: StartAgent, stop_agent: StopAgent, engine: str, tmp_path: Path
) -> None:
    text = "cat /pistage/ca-bundle.pem; echo; echo STORE; base64 $JAVA_HOME/lib/security/cacerts"
    stores = set()
    for number in range(2):
        ca = tmp_path / f"{number}.pem"
        trustme.CA().cert_pem.write_to_path(str(ca))
        defaults = {"ca": ca, "env": {"CONDA_CHANNELS": CHANNEL}}
        started = await start_agent("docker", engine=engine, pull="never", step_defaults=defaults)
        end = await finished(master, script(text, tools=tools(java="*"), user="1000"), has_channel=not number)
        bundle, _, store = master.stdout(end.attempt_id).partition(b"\nSTORE\n")
        assert ca.read_bytes() in bundle and base64.b64decode(store) == java_trust_store(bundle)
        stores.add(store)
        await nothing_left(engine, started.agent_id)
        await stop_agent(started)
    assert len(stores) == 2


@pytest.mark.usefixtures("agent")
@pytest.mark.nightly("tests/system/agent/attempt/test_tools.py")
@pytest.mark.parametrize("dependency", ["zlib-1-0", "nodejs-24-0"])
async def test_cache_of_0_6_replaces_the_channel_unless_it_hides_a_language(
    master: FakeMaster, dependency: str
) -> None:
    named = tools(hello="1", jq="*")
    env = f"{tools_directory(named)}/env"
    make = f"""mkdir -p {env}/bin; cd {env}; echo ' hello-1-0 jq-1-0 {dependency}' >.versions
    printf '#!/bin/sh\\necho old' >bin/hello; chmod +x bin/hello; uname -m; getconf GNU_LIBC_VERSION"""
    (line,) = await printed(master, script(make, cache=Cache(paths=(env,), key="old")), has_channel=False)
    channels = ["http://127.0.0.1:8642/mirror"]
    identity = short_hash(tools_directory(named)[1:], channels, "glibc:1", [], *line.split(" ", 1))
    master.files.caches[TOOLS_KEY, f"{TOOLS_KEY}-{identity}:"] = next(iter(master.files.caches.values()))
    end = await finished(master, script("hello", tools=named), has_channel=False)
    expected = (None, b"old\n") if dependency == "zlib-1-0" else (FailureClass.PULL, b"")
    assert (end.result.failure, master.stdout(end.attempt_id)) == expected
