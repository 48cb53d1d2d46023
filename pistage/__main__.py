"""Entry point of the `pistage` command and of `python -m pistage`."""

import sys
from collections.abc import Sequence

from pistage.cli import root


def main(argv: Sequence[str] | None = None) -> None:
    """Run the CLI and exit with its exit code. On a platform that is not Unix, print a one-line error instead."""
    try:
        import fcntl  # noqa: F401, PLC0415 - every Unix has it
    except ImportError:
        print("error: Pistage needs Linux; on Windows, install it in WSL 2", file=sys.stderr)
        sys.exit(2)
    root.main(argv)


if __name__ == "__main__":
    main()
