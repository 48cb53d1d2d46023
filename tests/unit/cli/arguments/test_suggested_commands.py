"""Tests that the `pistage …` commands suggested in messages and other source strings are valid.

Each must exist, with its options and required arguments. A suggestion also names the selected project where the command
needs it.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

import pistage
from pistage.cli.arguments.suggested_commands import choose_project, with_project
from pistage.cli.root import cli

ROOT = click.Context(cli)
#: Stands for a field of an f-string, as one word.
FIELD = "\N{OBJECT REPLACEMENT CHARACTER}"
#: Words after "pistage" in sentences that are about the program, and `help`, which is not a click command.
PROSE = {"process", "help"}
COMMAND = re.compile(r"(?<![\w/.-])pistage (?=([a-z](?:(?!pistage |, |\. |: |  )[^`;()\n|>])*))")
#: A word that is an argument even outside backticks: a placeholder, a path or a quoted string.
ARGUMENT = re.compile(rf"[A-Z…'\"]|.*[{FIELD}/=]|.*\.\w")


def strings_of(node: ast.AST) -> Iterator[tuple[int, str]]:
    match node:
        case ast.JoinedStr(values=parts):
            yield node.lineno, "".join(str(one.value) if isinstance(one, ast.Constant) else FIELD for one in parts)
            for field in (one for one in parts if isinstance(one, ast.FormattedValue)):
                yield from strings_of(field.value)
        case ast.Constant(value=str(text)):
            yield node.lineno, re.sub(r"\{\d?\}", FIELD, text)
        case ast.Expr(value=ast.Constant()):
            pass  # docstrings are for maintainers
        case _:
            for child in ast.iter_child_nodes(node):
                yield from strings_of(child)


def problem_of(found: re.Match[str]) -> str | None:
    """Check one command. Only a command that follows a colon, or has arguments or options, must be complete."""
    words, before = found[1].rstrip(". ").split(), found.string[: found.start()]
    command: click.Command = cli
    while isinstance(command, click.Group) and words and re.fullmatch(rf"[a-z-]+{FIELD}?", words[0]):
        if words[0].startswith("-"):
            break
        name = words.pop(0)
        if (inner := command.get_command(ROOT, name.removesuffix(FIELD))) is None:
            return f"there is no command {name!r}"
        command, words = inner, [FIELD] * name.endswith(FIELD) + words
    options = {flag: one for one in command.params for flag in (*one.opts, *one.secondary_opts) if flag[0] == "-"}
    given, arguments, rest = set(), [], iter(words)
    for word in rest:
        if re.match("--?[a-z]", word):
            if (flag := word.rstrip(f",{FIELD}")) == "--help":
                return None
            if (option := options.get(flag)) is None:
                return f"there is no option {flag}"
            given.add(option)
            if isinstance(option, click.Option) and not option.is_flag and next(rest, None) is None:
                return f"{flag} needs a value"
        elif before.endswith("`") or ARGUMENT.match(word) or (not arguments and before.endswith((": ", "after "))):
            arguments.append(word)
        elif word != "with" and not any(one.startswith("--") for one in words[words.index(word) :]):
            break
    if not (arguments or given or before.endswith(": ")) or isinstance(command, click.Group):
        return None
    required = [one for one in command.params if one.required and one not in given]
    missing = [one for one in required if isinstance(one, click.Argument)][len(arguments) :]
    missing += [one for one in required if isinstance(one, click.Option)]
    return f"{missing[0].human_readable_name} is missing" if missing else None


def test_every_command_in_the_source_matches_the_command_tree() -> None:
    package = Path(pistage.__file__).parent
    commands = [
        (f"{file.relative_to(package)}:{line}", found)
        for file in sorted(package.rglob("*.py"))
        if "pistage " in (source := file.read_text(encoding="utf-8"))
        for line, text in strings_of(ast.parse(source))
        for found in COMMAND.finditer(text)
        if found[1].split()[0] not in PROSE
    ]
    assert len(commands) > 300
    wrong = [f"{place}: pistage {one[1]}: {problem}" for place, one in commands if (problem := problem_of(one))]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("see pistage secrets ls", "there is no command 'secrets'"),
        ("see pistage secret show", "there is no command 'show'"),
        ("`pistage secret set NAME --repository x`", "there is no option --repository"),
        ("`pistage secret set NAME --repo`", "--repo needs a value"),
        ("run it again: pistage retry", "RUN is missing"),
        ("`pistage member add NAME`", "role is missing"),
        ("pistage retry runs it again", None),
    ],
)
def test_the_check_finds_wrong_commands(text: str, problem: str | None) -> None:
    (found,) = COMMAND.finditer(text)
    assert str(problem_of(found)).lower() == str(problem).lower()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("set it with `pistage secret set key`", "set it with `pistage secret set --project shop key`"),
        ("pistage ps lists the runs", "pistage ps --project shop lists the runs"),
        ("pistage show A#1, pistage logs A#1", "pistage show --project shop A#1, pistage logs --project shop A#1"),
        ("see pistage cron ls", "see pistage cron ls --project shop"),
        ("pistage member add ada --role viewer --project web", None),
        ("pistage action accept --project web Deploy", None),
        ("see pistage repo add --help", None),
        ("`pistage token create` or `pistage cluster status`", None),
        ("another pistage process; pistage init", None),
        ("step 'pistage ps' failed", None),
        ("step 1 (pistage run x): see pistage ps", "step 1 (pistage run x): see pistage ps --project shop"),
    ],
)
def test_suggested_command_gets_the_project_option_once_where_it_applies(text: str, expected: str | None) -> None:
    with click.Context(cli):
        choose_project("shop")
    try:
        assert with_project(text) == with_project(with_project(text)) == (expected or text)
    finally:
        choose_project(None)
