"""The log lines that `pistage why` selects for a failed step."""

from pistage.core.log_excerpts import relevant_lines


def test_markers_blank_lines_and_redrawn_progress_are_dropped() -> None:
    log = ["::group::Install", " 10%\r 50%\r100%\r", "", "::endgroup::", "::error file=a::bad", "\x1b[31mend\x1b[0m"]
    assert relevant_lines(log) == ["100%", "end"]


def test_errors_before_the_last_lines_are_kept() -> None:
    log = ["compiling errors.c", "error.c", "a.c:1: error: no", "ValueError: x", *map(str, range(20))]
    assert relevant_lines(log) == ["…", "a.c:1: error: no", "ValueError: x", "…", *map(str, range(5, 20))]


def test_the_selection_is_bounded() -> None:
    assert sum(map(len, relevant_lines(["error " * 1000] * 300))) <= 20 * 300 + 5
