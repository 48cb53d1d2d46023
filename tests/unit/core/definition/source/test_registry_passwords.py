"""Tests of removing registry passwords from pipeline files without changing anything else."""

from __future__ import annotations

import json
from random import Random

import pytest

from pistage.core.definition.source.registry_passwords import has_passwords, without_passwords
from pistage.core.values.documents import read_tree
from pistage.core.values.nodes import text_values

PIPELINE = """{
  "name": "ä", "pipelineTasks": [{"name": "t", "steps": [
    {"image": "r/i", "authConfig": {"username": "u", "password": %s, "serveraddress": "r"}, "command": "x"}]}]
}"""


def hidden(text: str) -> tuple[str, list[str]]:
    passwords: list[str] = []

    def name_of(password: str) -> str:
        passwords.append(password)
        return f"given:password:{len(passwords)}"

    return without_passwords(text, name_of), passwords


@pytest.mark.parametrize("seed", range(100))
def test_random_password_is_removed_from_json(seed: int) -> None:
    random = Random(seed)
    password = "".join(random.choices("ab \"'\\/\n\t{}:,#é\u202e😀", k=random.randint(1, 12)))
    written = json.dumps(password, ensure_ascii=seed % 2 == 0)
    for text in (PIPELINE % written, PIPELINE.replace("\n", "\r\n") % written):
        made, passwords = hidden(text)
        assert passwords == [password]
        assert made == text.replace(written, '"given:password:1"')


@pytest.mark.parametrize(
    "written",
    [
        "'it''s'",
        '"a\\nb"',
        "plain text",
        "plain # a comment",
        "|-\n      a block",
        "| # a comment\n\n      two\n        lines\n  \n\n",
        ">2-\n       a fold\n      ed",
        "1234",
        "plain in\n      two rows",
        "\n      |\n      a block below",
        "'two\n\n  lines'",
    ],
)
@pytest.mark.parametrize("line_end", ["\n", "\r\n"])
@pytest.mark.parametrize("behind", ["    serveraddress: r\n- x\n", "- x\n", "# a comment\n", ""])
def test_password_is_removed_in_every_yaml_style(written: str, behind: str, line_end: str) -> None:
    text = f"\ufeffname: a\nsteps:\n- authConfig:\n    username: u\n    password: {written}\n{behind}"
    text = text.replace("\n", line_end)
    made, passwords = hidden(text)
    before, after = (text_values(read_tree(one).root) for one in (text, made))
    assert passwords == [before["steps"][0]["authConfig"]["password"]]
    before["steps"][0]["authConfig"]["password"] = "given:password:1"
    assert after == before


def test_aliased_password_is_removed_once() -> None:
    text = "a: &a\n  authConfig: &c {username: u, password: &p secret}\nb: {authConfig: {password: *p}}\nc: *a\n"
    made, passwords = hidden(f"{text}d:\n  authConfig:\n    <<: *c\n")
    assert passwords == ["secret"]
    assert "secret" not in made and 'password: &p "given:password:1"' in made


@pytest.mark.parametrize("key", ["Password", "pass_word", "auth", "IdentityToken", "registry_token"])
def test_every_credential_key_is_removed(key: str) -> None:
    text = f"authConfig: {{username: u, {key}: secret}}\n"
    made, passwords = hidden(text)
    assert (made, passwords) == (text.replace("secret", '"given:password:1"'), ["secret"])
    assert not has_passwords(made)


def test_several_passwords_are_removed_from_one_line() -> None:
    text = "{a: {authConfig: {password: one}}, b: {auth_config: {password: two}}, c: {authConfig: {password: }}}\n"
    made, passwords = hidden(text)
    assert sorted(passwords) == ["one", "two"]
    assert "one" not in made
    assert "two" not in made


@pytest.mark.parametrize(
    "text", ["authConfig: [", "run: authConfig", '{"authConfig": {"password": "given:password:0"}}', ""]
)
def test_file_without_passwords_is_unchanged(text: str) -> None:
    assert hidden(text)[0] == text


def test_anchored_password_is_removed_unless_used_elsewhere() -> None:
    login = "x-login: &login\n  username: u\n  password: &p secret\n"
    for text in (
        f"{login}a: {{authConfig: *login}}\nb: {{authConfig: {{password: *p}}}}\n",
        "a: {authConfig: {password: &p secret}}\n",
        "x-former: {authConfig: {password: &p secret}}\n",
    ):
        made, passwords = hidden(text)
        assert passwords == ["secret"]
        assert made == text.replace("secret", '"given:password:1"')
        needed = f"{text}c: {{env: {{PASSWORD: *p}}}}\n"
        assert hidden(needed) == (needed, [])
