"""Tests of reading a project's language versions from its files."""

import re
from random import Random

import pytest

from pistage.importers.declared_versions import version_of
from pistage.importers.github.versions import version_in

CASES = [
    ("python", {".python-version": "# for pyenv\n3.11.9\n3.10\n"}, "3.11"),
    ("python", {".python-version": "3"}, "3.13"),
    ("python", {".python-version": "pypy3.10", "pyproject.toml": "requires-python = '<3.12'"}, "3.11"),
    ("python", {"pyproject.toml": "requires-python = '>=3.9,<4,!=3.9.1'"}, "3.13"),
    ("python", {"pyproject.toml": "requires-python = '==3.11.*'"}, "3.11"),
    ("python", {"mise.toml": '[tools]\npython = "3.12"'}, "3.12"),
    ("node", {".nvmrc": "lts/Iron"}, "20"),
    ("node", {".tool-versions": "python 3.12.1\nnodejs 18.20.4\n"}, "18"),
    ("node", {"package.json": '{"engines": {"npm": "10", "node": ">=18"}}'}, "22"),
    ("node", {"package.json": '{"engines": {"node": ">= 24.1"}}'}, "24"),
    ("node", {"package.json": '{"engines": {"node": "^18.18.0 || 20.x"}}'}, "20"),
    ("node", {"package.json": '{"engines": {"node": "^20 || ^22 || >=24"}}'}, "22"),
    ("node", {"package.json": '{"engines": {"node": ">=16 <21"}}'}, "20"),
    ("node", {"package.json": '{"engines": {"node": ">=16"}, "volta": {"node": "20.11.0"}}'}, "20"),
    ("node", {"package.json": '{"exports": {"node": "./18.js"}}'}, "22"),
    ("node", {"package.json": '{"engines": {"node": ">=18 <=20"}}'}, "20"),
    ("node", {"package.json": '{"engines": {"node": "18 - 20.x"}}'}, "20"),
    ("python", {".python-version": "3.12-dev"}, "3.12"),
    ("ruby", {"Gemfile": 'ruby ">= 3.1", "< 3.4"'}, "3.3"),
    ("ruby", {"Gemfile": 'ruby "3.1.4", engine: "jruby"'}, "3.1.4"),
    ("ruby", {".ruby-version": "2.7.8-p225"}, "2.7.8"),
    ("ruby", {".ruby-version": "ruby-3.2.2@app"}, "3.2.2"),
    ("go", {"go.mod": "module a\n\ngo 1.22\n\ntoolchain go1.24.2\n"}, "1.24"),
    ("go", {"go.mod": "go 1.22", ".tool-versions": "golang 1.23.1"}, "1.23"),
    ("rust", {"rust-toolchain": "1.75.0\n"}, "1.75.0"),
    ("rust", {"rust-toolchain.toml": '[toolchain]\nchannel = "nightly-2026-01-01"'}, "1.96"),
    ("rust", {"Cargo.toml": 'rust-version = "1.70"'}, "1.96"),
    ("rust", {"Cargo.toml": 'rust-version = "1.98.1"'}, "1.98"),
    ("ruby", {".ruby-version": "ruby-3.3.1\n", "Gemfile": "ruby '3.1.0'"}, "3.3.1"),
    ("ruby", {"Gemfile": 'ruby "~> 3.2.0"'}, "3.2"),
    ("ruby", {"Gemfile": 'ruby "~> 3.2"'}, "3.4"),
    ("ruby", {".ruby-version": "jruby-9.4.8.0"}, "3.4"),
    ("java", {".java-version": "1.8\n"}, "8"),
    ("java", {".sdkmanrc": "# comment\njava=17.0.9-tem\n"}, "17"),
    ("java", {".tool-versions": "java temurin-25.0.1+8.0.LTS\n"}, "25"),
    ("java", {"build.gradle.kts": "// jvmToolchain(11)\nlanguageVersion = JavaLanguageVersion.of(17)"}, "17"),
    ("java", {"app/build.gradle": "java { sourceCompatibility = JavaVersion.VERSION_1_8 }"}, "8"),
    ("java", {"build.gradle": "sourceCompatibility '11'"}, "11"),
    ("java", {"pom.xml": "<properties><java.version>17</java.version></properties>"}, "17"),
    ("java", {"pom.xml": "<!-- <release>8</release> --><jdk>11</jdk><release>${jdk}</release>"}, "11"),
    ("java", {"pom.xml": "<source>src/gen</source><release>2024</release>"}, "21"),
]


@pytest.mark.parametrize(("language", "files", "version"), CASES)
def test_declared_version_is_read_however_the_file_was_saved(language, files, version):
    assert version_of(language, files.get) == version
    from_windows = {name: "\ufeff" + text.replace("\n", "\r\n") for name, text in files.items()}
    assert version_of(language, from_windows.get) == version


def test_version_file_of_a_workflow_is_read_by_the_same_table():
    assert version_in("api/.sdkmanrc", "java=17.0.9-tem\n", "java") == "17"
    assert version_in("go.mod", "go 1.22\ntoolchain go1.24.2\n") == "1.24"
    assert version_in(".tool-versions", "erlang 27.1\nelixir 1.17\n", "elixir") == "1.17"
    assert version_in("Gemfile", 'ruby ">= 3.1", "< 3.4"\n', "ruby") == ">= 3.1, < 3.4"


@pytest.mark.parametrize("seed", [1])
def test_damaged_files_give_only_numbers(seed):
    random = Random(seed)
    for language, files, _ in CASES * 30:
        name, text = random.choice(sorted(files.items()))
        at = random.randrange(len(text))
        pieces = random.choices([*"0019.<>=~^|x* \n'\"${}", "٣", "||", "<!--"], k=random.randrange(6))
        damaged = text[:at] + "".join(pieces) + text[at + random.randrange(3) :]
        assert re.fullmatch(r"[0-9]+(\.[0-9]+){0,2}", version_of(language, {name: damaged}.get)), damaged
