"""Start the command line, as `p2pftl` or as `python -m p2pftl`."""

import sys


def main() -> None:
    """Import the command line and run it. Ctrl-C during the import exits with code 130."""
    try:
        from p2pftl.cli.main import main as run_command_line
    except KeyboardInterrupt:
        sys.exit(130)
    run_command_line()


if __name__ == "__main__":
    main()
