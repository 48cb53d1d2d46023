"""Tests of protection against script injection through parameter values in pipeline templates.

The values come from a webhook payload, or from a user who may start runs but not edit pipelines (the `runner` role). A
value is rejected where a shell would read it as code, or where it would choose an image's publisher. `test_words` has
the rule for everybody's values.
"""

import json
from typing import Any

import pytest

from pistage.core.definition import ActionText, build_plan
from pistage.errors import PistageError

ACTIONS = {
    "Say": "name: Say\nrun: echo {{ .text }}\n",
    "Quote": "name: Quote\nrun: echo {{ .text | q }}\n",
    "Do": "name: Do\nrun: '{{ .command | raw }}'\n",
    "Pull": "name: Pull\nimage: '{{ .image }}'\nrun: x\n",
    "Pick": "name: Pick\nrun: echo {{ .all.one }}\n",
}
HOSTILE = 'a\'; b "$(c)" `d`\ne'


def action(name: str) -> ActionText | None:
    return ActionText(name=name, text=ACTIONS[name], version=1) if name in ACTIONS else None


def text_of(step: str | dict[str, Any], **more: Any) -> str:
    steps = [{"run": step} if isinstance(step, str) else step]
    return json.dumps({"name": "a", "image": "i", "uses": {"main": steps}} | more)


def is_refused(
    step: str | dict[str, Any],
    value: object,
    *,
    foreign: tuple[str, ...] = ("v",),
    code: str = "shell-syntax",
    **more: Any,
) -> bool:
    try:
        build_plan(text_of(step, **more), actions=action, parameters={"v": value}, foreign=foreign)
    except PistageError as error:
        codes = {one["code"] for one in error.details["findings"] if one["severity"] == "error"}
    else:
        return False
    assert codes == {code}
    return True


@pytest.mark.parametrize(
    ("step", "harmless", "code"),
    [
        *(("echo {{ .v }}", "Ada:é/1.2+x@y,z=#1", f"a{one}b") for one in [*";&|<>()$`\\\"'\n", " #"]),
        ('echo "{{ .v }}"', "it's (a; b) & c\n", "$(b)"),
        ('echo "{{ .v }}"', "a|b", 'a"; b'),
        ('echo "$ {{- .v }}"', "1", "(b)"),
        ("echo '{{ .v }}'", '$(a) "b";', "a'b"),
        ('echo "$(echo {{ .v }})"', "ab", "a; b"),
        ('echo "`echo {{ .v | q }}`"', "a", "`b`"),
        ("# don't\necho {{ .v }} # won't", "ab", "a; b"),
        ("true # {{ .v | q }}", "ab", "a\nb"),
        ("echo \\'{{ .v }}\\'", "ab", "a; b"),
        ("cat <<END\n'{{ .v | q }}'\nEND", "ab", "$(b)"),
        ("cat <<END\nit's\nEND\necho {{ .v }}", "ab", "a; b"),
        ("TAG={{ .v }} make", "v1", "v1 env"),
        ("cd a && {{ .v }} all", "make", "printenv KEY"),
        ("sh -c 'echo {{ .v }}'", "ab", "a; b"),
        ('bash -ec "{{ .v }}"', "make", "printenv KEY"),
        ("sh -c 'echo \"{{ .v }}\"'", "a b", "$(b)"),
        ("sh <<END\necho {{ .v }}\nEND", "ab", "a; b"),
        ("echo $(({{ .v | q }} + 1))", "-1", "$(b)"),
        ('echo "$(case a in a) echo {{ .v }};; esac)"', "ab", "a; b"),
        ("ssh host echo {{ .v | q }}", "a", "a;b"),
        ("python3 -c 'print(\"{{ .v }}\")'", "a b", '"+b+"'),
        ("echo {{ .v | join(' ') }}", ["ab", "c"], ["a", "b;c"]),
        ("echo '{{ .v }}'", ["a", "b"], ["a'b"]),
        ("echo {{ .v.one }}", {"one": "a", "other": ";"}, {"one": "a;"}),
        ("echo {{ .v | upper }}", "ab", "a;b"),
        ("{% if .v %}echo {{ 'x' ~ .v }}{% endif %}", "ab", "a;b"),
        ({"run": ['echo "a', 'b" {{ .v }} "', '"']}, "ab", "a;b"),
        ({"command": ["sh", "-c", "echo {{ .v }}"]}, "ab", "a;b"),
        ({"entrypoint": ["sh", "-c"], "command": ["{{ .v }}"]}, "a", "a;b"),
        ({"command": ["node", "-e", "f('{{ .v }}')"]}, "a b", "a\\"),
        ({"run": "x", "on": {"failed": "echo {{ .v }}"}}, "ab", "a;b"),
        ({"run": "x", "services": {"db": {"image": "i", "health": "ping {{ .v }}"}}}, "ab", "a;b"),
        ({"run": "echo {{ .w }}", "with": {"w": "{{ .v }}-x"}}, "ab", "a;b"),
        ({"dep": "Say", "with": {"text": "{{ .v }}"}}, "ab", "a;b"),
        ({"dep": "Pick", "with": {"all": {"one": "{{ .v }}"}}}, "ab", "a;b"),
        ({"dep": "Do", "with": {"command": "echo {{ .v }} && true"}}, "ab", "a;b"),
        ({"dep": "Do", "with": {"command": "echo {{ .v | q }} {{ .v | lower }}"}}, "Ab", "A;b"),
        ({"dep": "Say", "with": {"text": '"{{ .v | q }}"'}}, "ab", "$(b)"),
    ],
)
def test_value_is_rejected_if_it_is_code_in_its_shell_context(step: Any, harmless: object, code: object) -> None:
    assert (is_refused(step, harmless), is_refused(step, code)) == (False, True)


@pytest.mark.parametrize(
    "step",
    [
        "echo {{ .v | q }}",
        "echo $((1 << 2)) `date` \"${x:-'a'}\" ${#x} $'\\n' in case; echo {{ .v | q }}",
        'case $a in (a) git -C "$d" -c user.name={{ .v | q }} log 2>&1;; esac',
        'A={{ .v | q }} && echo "$(python a.py --x={{ .v | q }})"',
        "cat <<END\n'\nEND\necho {{ ('-m ' ~ (.v | q)) if .v else '' }}",
        "echo {{ .v | length }} {% if .v == 'a' %}{{ .v }}{% endif %}",
        {"run": 'echo "$V"', "env": {"V": "{{ .v }}"}},
        {"run": "echo {{ .v }}", "when": False},
        {"command": ["{{ .v }}"]},
        {"command": ["sh", "-c", 'echo "$1"', "--", "{{ .v }}"]},
        {"dep": "Quote", "with": {"text": "{{ .v }}"}},
        {"dep": "Do", "with": {"command": "echo {{ .v | q }} && true"}},
    ],
)
def test_any_value_is_accepted_where_it_is_only_data(step: Any) -> None:
    assert not is_refused(step, HOSTILE)


@pytest.mark.parametrize(
    ("declared", "is_code"),
    [({"default": "a; b"}, False), ({"type": "enum", "options": ["a; b", "c"]}, False), ({"pattern": ".*"}, True)],
)
def test_only_values_written_by_the_author_may_be_code(declared: dict[str, Any], is_code: bool) -> None:
    assert is_refused("echo {{ .v }}", "a; b", inputs={"v": declared}) is is_code


@pytest.mark.parametrize(
    ("image", "value", "is_code"),
    [
        ("{{ .v }}", "other", True),
        ("{{ .v | lower }}/app:1", "Other", True),
        ("example.org/{{ .v }}/app", "other", True),
        ("example.org/{{ .v }}", "other/app", True),
        ("app:{{ .v }}", "5000/other", True),
        ("{{ .v }}/app:{{ .matrix.n }}", "other", True),
        ("shop/app-{{ .matrix.n }}:{{ .v }}", "latest", False),
        ("example.org:5000/shop/{{ .v }}:{{ .v }}", "shop", False),
        ("{{ 'shop/app:' ~ .v }}", "1.4", False),
        ("app@{{ .v }}", "sha256:" + "0" * 64, False),
        ("{{ 'a/b' if .v == 'a' else 'c/d' }}", "a", False),
        ("{{ .v }}app", "", False),
    ],
)
def test_value_cannot_choose_the_publisher_of_an_image(image: str, value: str, is_code: bool) -> None:
    for task in (
        {"run": "x", "image": image},
        {"run": "x", "services": {"db": {"image": image}}},
        {"steps": [{"dep": "Say", "image": image, "with": {"text": "a"}}]},
        {"steps": [{"dep": "Pull", "with": {"image": image}}]},
    ):
        uses = {"main": task | {"matrix": {"n": [1]}}}
        assert not is_refused("", value, uses=uses), "the run has nothing to lose"
        uses["other"] = {"run": "x", "secrets": {"KEY": "key"}}
        assert is_refused("", value, uses=uses, code="free-text") is is_code, task
        assert not is_refused("", value, uses=uses, foreign=()), "an editor may give anything"


@pytest.mark.parametrize("declared", [{"default": "a/b"}, {"options": ["a/b"]}, {"pattern": "^a/[a-z]+$"}])
def test_input_declaration_can_allow_specific_images(declared: dict[str, Any]) -> None:
    assert not is_refused({"run": "x", "image": "{{ .v }}"}, "a/b", inputs={"v": declared}, secrets={"KEY": "key"})


@pytest.mark.parametrize(
    "access", [{"id_tokens": {"WHO": {"audience": "a"}}}, {"deploys": "production"}, {"volumes": ["/srv:/srv"]}]
)
def test_supplied_image_is_rejected_with_privileged_access(access: dict[str, Any]) -> None:
    assert is_refused("", "a/b", uses={"main": {"run": "x", "image": "{{ .v }}"} | access}, code="free-text")
