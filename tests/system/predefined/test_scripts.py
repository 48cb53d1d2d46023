"""Tests of the predefined actions (built-in reusable steps) that run scripts or SQL.

Empty input must fail, and installed packages must last for one step only.
"""

from __future__ import annotations

import zipfile

import pytest

from tests.support.predefined.machine import Machine
from tests.support.predefined.site import Site


@pytest.mark.parametrize("action", ["Run Python Script", "Run Node Script"])
def test_missing_or_empty_script_fails(action: str, machine: Machine) -> None:
    for given in ({}, {"script": " \n"}, {"file": machine.write("empty").name}):
        assert machine.run(action, **given).has_failed_with("nothing to run")


@pytest.mark.parametrize("action", ["Run SQL on MySQL", "Run SQL on PostgreSQL"])
def test_missing_or_empty_sql_fails(action: str, either_machine: Machine) -> None:
    either_machine.write("empty.sql")
    for given in ({}, {"sql": " ;\n-- later\n"}, {"file": "empty.sql"}):
        ended = either_machine.run(action, host="127.0.0.1", user="a", database="b", **given)
        assert ended.has_failed_with("nothing to run")


@pytest.mark.parametrize("none", [False, []])
def test_false_or_an_empty_list_installs_no_packages(none: object, machine: Machine) -> None:
    machine.stand_in("xargs", "exit 1")
    assert machine.output("Run Python Script", script="print(7)", requirements=none) == "7\n"
    assert machine.output("Run Node Script", script="console.log(7)", packages=none) == "7\n"


def test_script_name_is_not_parsed_as_an_option(machine: Machine) -> None:
    machine.write("--version", "import sys; print(sys.argv[1:]); sys.exit(7)")
    ended = machine.run("Run Python Script", file="--version", arguments="'a b' c")
    assert (ended.code, ended.out) == (7, "['a b', 'c']\n")


def test_requirements_use_pip_syntax_and_last_for_one_step(machine: Machine) -> None:
    with zipfile.ZipFile(machine.work / "bird-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("bird.py", "from nest import song")
        wheel.writestr("bird.pth", "tree")  # as for `-e .`
        wheel.writestr("tree/nest.py", "song = 'tweet'")
        wheel.writestr("bird-1.dist-info/METADATA", "Metadata-Version: 2.1\nName: bird\nVersion: 1\n")
        wheel.writestr("bird-1.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n")
        wheel.writestr("bird-1.dist-info/RECORD", "")
    script = "import bird; print(bird.song)"
    requirements = "--no-index -f .\nbird>=1 'bird < 2'"
    assert machine.output("Run Python Script", script=script, requirements=requirements) == "tweet\n"
    assert machine.run("Run Python Script", script=script).has_failed_with("No module named 'bird'")
    assert machine.names() == ["bird-1-py3-none-any.whl"]


def test_node_script_sees_its_packages_without_changing_the_project(machine: Machine) -> None:
    machine.write("package/package.json", '{"name": "bird", "version": "2.0.0"}')
    machine.write("package/index.js", "module.exports = 'new bird'")
    machine.shell("tar -czf 'bird>2.tgz' package; rm -r package")
    for name in ("bird", "fish"):
        machine.write(f"node_modules/{name}/index.js", f"module.exports = 'old {name}'")
    machine.write("own.mjs", "export default 'own'")
    script = "for (const name of ['bird', 'fish', './own.mjs']) console.log((await import(name)).default)"
    before = machine.shell("find . | sort")
    printed = machine.output("Run Node Script", script=script, packages="--offline ./bird>2.tgz")
    assert (printed, machine.shell("find . | sort")) == ("new bird\nold fish\nown\n", before)


def test_packages_of_a_node_script_come_from_the_registry_of_its_project(machine: Machine, site: Site) -> None:
    site.answer = (404, "{}")
    machine.env["npm_config_registry"] = f"{site.url}/public/"
    machine.write("package.json", "{}")
    machine.write(".npmrc", f"@shop:registry={site.url}/private/")
    assert machine.run("Run Node Script", script="1", packages="@shop/bird").has_failed_with("404")
    assert {path.split("/")[1] for _, path, _ in site.requests} == {"private"}
