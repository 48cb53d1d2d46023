"""Entry point of the `pistage` command and of `python -m pistage`."""

from collections.abc import Sequence

from pistage.cli import root


def main(argv: Sequence[str] | None = None) -> None:
    """Run the CLI and exit with its exit code."""
    root.main(argv)


if __name__ == "__main__":
    main()
