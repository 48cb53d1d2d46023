"""Tests of pipeline, task and parameter names in all writing systems, and of invisible characters in names."""

import pytest

from pistage.core.definition.document.names import problem_of_name, with_plain_spaces
from tests.support.core.definition.documents import only_step, plan_of, refused


@pytest.mark.parametrize(
    "name",
    [
        "ساخت می‌شود",  # Persian, with its zero-width non-joiner
        "क्‍ष परीक्षण",  # Hindi, with a zero-width joiner
        "👩‍💻 build",
        "🏴󠁧󠁢󠁥󠁮󠁧󠁿 tests",
        "❤️",
        "\U0001fae9 new",
        "夜间构建 🚀",
        "été: 1",
        "a/b",
    ],
)
def test_names_of_all_writing_systems_are_accepted(name: str) -> None:
    assert problem_of_name(name) is None
    assert plan_of(f"name: '{name}'\nuses: {{'{name}': [{{image: i, run: x}}]}}\n").name == name


def test_unicode_spaces_in_names_are_normalized() -> None:
    wide, narrow, action = "テスト　実行", "Étape\u00a01", "name: 'Étape\u202f1'\nimage: i\nrun: x\n"
    text = (
        f"name: '{wide}'\nuses:\n  '{narrow}': [{{dep: '{narrow}'}}]\n"
        f"  b: {{needs: ['Étape\u20091'], steps: [{{image: i, run: x}}]}}\n"
    )
    plan = plan_of(text, {"Étape 1": action})
    assert (plan.name, [task.name for task in plan.tasks]) == ("テスト 実行", ["Étape 1", "b"])
    assert (plan.tasks[1].needs, with_plain_spaces("plain")) == (("Étape 1",), "plain")
    (finding,) = refused(f"name: a\nuses: {{'{narrow}': [{{run: x}}], 'Étape 1': [{{run: y}}]}}\n")
    assert finding["message"] == "two tasks are called 'Étape 1'"


@pytest.mark.parametrize(
    ("name", "problem"),
    [
        ("a\u200bb", "contains U+200B (zero width space), which is invisible"),
        ("\ufeffa", "contains U+FEFF (zero width no-break space), which is invisible"),
        ("a\u202eb", "contains U+202E (right-to-left override), which is invisible"),
        ("a\u200d", "contains U+200D (zero width joiner), which is invisible"),
        ("a\U000e0041", "contains U+E0041 (tag latin capital letter a), which is invisible"),
        ("a\nb", "contains a character that cannot be shown on one line"),
        ("a\u2028b", "contains a character that cannot be shown on one line"),
        ("a\u00a0", "starts or ends with a space"),
    ],
)
def test_invisible_character_is_rejected_with_its_code_point(name: str, problem: str) -> None:
    assert problem_of_name(name) == problem


def test_parameters_can_have_names_of_all_writing_systems() -> None:
    text = "name: B\nimage: i\nrun: echo {{ .город }} {{ .время }} {{ .नाम }}\nwith: {город: Киев, время: 5, नाम: x}\n"
    assert only_step(text).script == "echo Киев 5 x"
