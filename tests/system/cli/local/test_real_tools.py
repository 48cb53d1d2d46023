"""Real toolchains from conda-forge build small projects, and do so again without a channel."""

import json
import os
from pathlib import Path

import pytest

from pistage.cli.root import execute
from tests.support.agent.conda_channel import put_micromamba_on_path
from tests.support.engine import REAL, require_engine

pytestmark = [
    pytest.mark.real_images,
    pytest.mark.engine,
    pytest.mark.micromamba,
    pytest.mark.nightly("tests/system/agent/attempt/test_tools.py"),
]

ENGINE = os.environ.get("DOCKER_HOST", "")  # read at import, because a fixture clears it for each test
OFFLINE = dict.fromkeys(("http_proxy", "https_proxy"), "http://127.0.0.1:9")
NODE = """node -v | grep '^v2[02]'
echo '{"name": "a", "version": "1.0.0"}' >package.json
echo '{"targets": [{"target_name": "a", "sources": ["a.c"]}]}' >binding.gyp
echo '#include <node_api.h>
NAPI_MODULE_INIT() { napi_value n; napi_create_int32(env, 6 * 7, &n); return n; }' >a.c
npm install --offline --no-audit --no-update-notifier
echo answer=$(node -p 'require("./build/Release/a")')"""
PYTHON = """python -V | grep -F ' 3.12.'
echo '#include <Python.h>
#include <postgresql/libpq-fe.h>
static PyModuleDef a = {PyModuleDef_HEAD_INIT, "a"};
PyMODINIT_FUNC PyInit_a(void) { PyObject *m = PyModule_Create(&a);
PyModule_AddIntConstant(m, "n", 42 * (PQlibVersion() > 0)); return m; }' >a.c
echo 'from setuptools import *
setup(name="a", ext_modules=[Extension("a", ["a.c"], libraries=["pq"])])' >setup.py
pip install --no-index --no-build-isolation .
echo answer=$(python -c 'import a; print(a.n)')"""
GO = """go version | grep -F go1.26
go telemetry off; go mod init a
echo 'package main; import "fmt"; import _ "os/user"; func main() { fmt.Print(6 * 7) }' >a.go
GOARCH=riscv64 go build -o other
go build; echo answer=$(./a)"""
JAVA = """"$JAVA_HOME/bin/javac" -version | grep -F ' 21.'
echo 'class A { public static void main(String[] a) { System.out.print(6 * 7); } }' >A.java
javac A.java; jar cfe a.jar A A.class; echo answer=$(java -jar a.jar)"""
RUST = """command -v cargo | grep ^/pistage/
cargo init --name a --vcs none
echo 'fn main() { print!("{}", 6 * 7) }' >src/main.rs
cargo build --offline; echo answer=$(target/debug/a)"""
RUBY = """echo 'require "mkmf"; create_makefile("a")' >extconf.rb
echo '#include <ruby.h>
void Init_a(void) { rb_define_global_const("N", INT2FIX(6 * 7)); }' >a.c
ruby extconf.rb; make; echo answer=$(ruby -I. -ra -e 'print N')"""
PNPM = """echo '{"scripts": {"a": "node -v"}}' >package.json
test $(pnpm --silent run a) = $(/usr/bin/node -v); echo answer=42"""
MAVEN = "mvn -v | grep -F 'Java version: 1.8.'; echo answer=42"
WASM = """test -d "$(rustc --print sysroot)/lib/rustlib/src/rust"
echo 'pub fn a() {}' >a.rs
rustc --crate-type lib --target wasm32-unknown-unknown a.rs; echo answer=42"""
CTYPES = """python -c 'import ctypes.util
for name in "sodium", "geos_c", "magic", "pq":
    path = ctypes.util.find_library(name)
    assert path.startswith("/pistage/"), path
    ctypes.CDLL(path)'; echo answer=42"""
PERL = "cpanm --version; perl -MApp::cpanminus -MTry::Tiny -e 'print qq(answer=42)'"
#: Tools, image and script. The small image has no compiler, bash or CA certificates.
PROJECTS = {
    "node": ({"node": 22}, REAL[0], NODE),
    "older-node": ({"node": 20}, REAL[0], NODE),
    "python": ({"python": "3.12", "setuptools": "*"}, REAL[0], PYTHON),
    "go": ({"go": "1.26"}, "glibc:1", GO),
    "cgo": ({"go": "1.26"}, REAL[0], f"go env CGO_ENABLED | grep 1; {GO}"),
    "java": ({"java": 21}, "glibc:1", JAVA),
    "ruby": ({"ruby": "*"}, REAL[0], RUBY),
    "pnpm": ({"pnpm": "10"}, REAL[0], PNPM),
    "rust": ({"rust": "*"}, REAL[0], RUST),
    "maven": ({"java": 8, "maven": 3}, REAL[0], MAVEN),
    "wasm": ({"rust": "*", "rust-src": "*", "rust-std-wasm32-unknown-unknown": "*"}, REAL[0], WASM),
    "ctypes": ({"python": "3.12", "libsodium": "*", "geos": "*", "libmagic": "*", "libpq": "*"}, REAL[0], CTYPES),
    "perl": ({"perl": "*", "perl-app-cpanminus": "*", "perl-try-tiny": "*"}, REAL[0], PERL),
}


@pytest.mark.parametrize("name", PROJECTS)
def test_toolchain_builds_a_project_and_then_needs_no_channel(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    tools, image, text = PROJECTS[name]
    monkeypatch.setenv("DOCKER_HOST", ENGINE)
    require_engine(image)
    put_micromamba_on_path(monkeypatch)
    monkeypatch.chdir(tmp_path)
    pipeline = {"name": name, "image": image, "user": 1000, "retry": 0, "tools": tools, "env": OFFLINE, "run": text}
    Path("a.yaml").write_text(json.dumps(pipeline))
    for how in ("installed", "cached"):
        code, printed = execute(("run", "--runtime", "docker", "a.yaml")), "".join(capfd.readouterr())
        assert code == 0 and "answer=42" in printed and f"tools: {how}" in printed, printed
        monkeypatch.setenv("PISTAGE_STEP_DEFAULTS", json.dumps({"env": OFFLINE}))
