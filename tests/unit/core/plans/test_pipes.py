"""Tests of finding pipes, and the early readers that decide a condition."""

import random

import pytest

from pistage.core.plans.pipes import pipes_of
from tests.support.cases import each

IN_CONDITION = (
    "if a | while read x; do b && break; done; then c; fi",
    "a | while read x; do for y in z; do exit 0; done; done || c",
    "a | { grep -q x; } && b",
    "a | grep -q x || ssh 10.0.0.141 restart",
    "a | grep -q x || kill 1410",
    "a | grep -q x; report $? build-1412",
    "a | (head -n 1) || b",
    "f() {\n  grep -q x\n}\nif a | f; then b; fi",
    "f() { a | grep -q x; return; }; f || b",
    "if docker ps | grep -q web; then a; fi",
    "if a; then b; elif c |\n  grep -Eiq 'x|y'; then d; fi",
    "while a | head -n 1; do b; done",
    "until a | /bin/grep --quiet x; do sleep 1; done",
    "! a | grep -m 1 x",
    "a | grep x -q && b",
    "a | LC_ALL=C grep -l x || exit 1",
    "a | head -5 | tail -1 && b",
    "if x=$(a | head -1); then b; fi",
    'x="`a | sed 1q`" || b',
    "(a | grep -q x) && b",
    "{ b; a | awk '/x/ { exit }'; } || c",
    'has() { a | grep -q "$1"; }\nif has x; then b; fi',
    "function has {\n  a | grep -q x\n}\nhas || b",
    "set +e; a | grep -q x\nif [ $? = 0 ]; then b; fi",
    "case $x in a | b) c | grep -q x && d ;; esac",
    'echo "$(a | grep -q x && echo yes)"',
    "for x in a; do a 2>&1 | grep -q x || continue; done",
    "(set +o pipefail); a | grep -q x && b",
    "set +o pipefail; a; set -euo pipefail; a | grep -q x && b",
    "x=$(set +o pipefail; a | head -n 1); a | grep -q x && b",
    "a | sed '/x/!q' && b",
    "a | timeout -k 1 5s grep -q x && b",
    "a | sudo -E head && b",
    "a | awk '{ if (/x/) print; else exit }' && b",
    "cat <<END\n'\nEND\na | grep -q x && b",
)
HARMLESS = (
    "a | while read x; do for y in z; do break; done; done || c",
    "a | while read x; do b || exit 1; done || c",
    "while b; do break; done; a | while read x; do b; done || c",
    "while read x; do break; done <file || a | b",
    "a | { read header; sort; } || b",
    "f() { grep -q x file; }; f && a | b",
    "f() { a | head -n 1; return 0; }; f || b",
    "a | head -n 1",
    "a | head -n 1 || true",
    "a | head || [ $? -eq 141 ]",
    "b && a | grep -q x",
    "if a | grep x >/dev/null; then b; fi",
    "if a | grep -e -q; then b; fi",
    "if a | grep -- -q; then b; fi",
    "if grep -q x file | b; then b; fi",
    "if a | head -n -1; then b; fi",
    "if a | sed 's/q/x/'; then b; fi",
    "if a | awk 'END { exit !NR }'; then b; fi",
    'if [ -n "$(a | head -n 1)" ]; then b; fi',
    "if b; then a | head; fi",
    "set +o pipefail\nif a | grep -q x; then b; fi",
    "a | while read line; do b; done && c",
    "diff <(a | head) b || c",
    "if a | awk '/exit/ || $1 == \"exit\" { n++ } END { exit !n }'; then b; fi",
    ': "${TOKEN:?can\'t be empty}"; a | b',
    'echo "${x:-${y:-"a}"}\'s}" "${x#\'"\'}" ${x:-\'"\'}; a | b',
    "((a; b) | c)",
    "x=$((a; b) | c)",
)
WITHOUT_PIPE = (
    "a || b",
    "echo 'a | grep -q x && b' \"|\" \\| # c | d",
    "case $x in a | b) c ;; (d | e) f ;; esac",
    "x=$(case $x in a | b) c ;; esac)",
    "cat <<-'END'\n\tif a | head; then\n\tEND\nb",
    "echo $((1 | 2)) ${x:-a|b} >|file",
    "[[ $x =~ ^(a|b)$ ]] && (( x | 1 ))",
    "(( (1 | 2) * (3 | 4) ))",
    "x=(a '|'); ls @(a|b)",
)


@each("script", IN_CONDITION)
def test_early_reader_in_a_condition_is_found(script: str) -> None:
    assert pipes_of(script).in_condition is not None


@each("script", HARMLESS)
def test_other_pipes_are_accepted(script: str) -> None:
    found = pipes_of(script)
    assert (found.has_pipe, found.in_condition) == (True, None)


@each("script", WITHOUT_PIPE)
def test_other_uses_of_the_character_are_no_pipes(script: str) -> None:
    assert not pipes_of(script).may_need_option


@each("script", [". ./ci.sh", "cd a && source lib.sh", 'eval "$COMMAND"', "set -o pipefail", "trap 'a | b' EXIT"])
def test_code_that_may_have_a_pipe_needs_the_option(script: str) -> None:
    found = pipes_of(script)
    assert (found.has_pipe, found.may_need_option) == (False, True)


@each("opening", ["$(", '"$(', "(", "{ ", "if ", "${x:-", "f() { ", "case a in a) "])
def test_deep_nesting_counts_as_a_pipe(opening: str) -> None:
    assert pipes_of(opening * 5_000 + "a | b").may_need_option


def test_long_sed_program_is_read_in_linear_time() -> None:
    assert pipes_of("a | sed '" + "\n" * 500_000 + "' && b").in_condition is None


@pytest.mark.parametrize("seed", range(3))
def test_damaged_scripts_are_read_to_their_end(seed: int) -> None:
    rng = random.Random(seed)
    scripts = (*IN_CONDITION, *HARMLESS, *WITHOUT_PIPE)
    for _ in range(500):
        pieces = [script[rng.randrange(len(script)) :][: rng.randrange(30)] for script in rng.sample(scripts, 4)]
        found = pipes_of(damaged := "".join(pieces))
        assert found.has_pipe <= ("|" in damaged), damaged
        assert found.has_pipe or found.in_condition is None, damaged
