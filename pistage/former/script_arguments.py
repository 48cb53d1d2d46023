"""The command line that passed a script to its shell as arguments."""

from __future__ import annotations

# Size limit of one argument; a character takes up to 4 bytes, so a quarter as many characters are safe.
_WORD_BYTES_MAX = 120_000


def script_argv(script: str) -> list[str]:
    """Return the argv that runs a script with `/bin/sh -e`.

    The kernel limits one argument to less than 128 KiB, so a longer script is passed in chunks that the shell joins.
    """
    if len(script.encode()) <= _WORD_BYTES_MAX:
        return ["/bin/sh", "-ec", script]
    pieces = [script[at : at + _WORD_BYTES_MAX // 4] for at in range(0, len(script), _WORD_BYTES_MAX // 4)]
    joined = "".join(f"${{{number}}}" for number in range(1, len(pieces) + 1))
    return ["/bin/sh", "-ec", f'__script="{joined}"; set --; eval "$__script"', "/bin/sh", *pieces]
