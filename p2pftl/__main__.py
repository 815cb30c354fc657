"""Start the command line, as `p2pftl` or as `python -m p2pftl`."""

import sys

from p2pftl.core.errors import UsageError
from p2pftl.core.utils.operating_system import check_operating_system
from p2pftl.core.utils.terminal_text import print_text


def main() -> None:
    """Import the command line and run it. Ctrl-C during the import exits with code 130."""
    try:
        check_operating_system()
        from p2pftl.cli.main import main as run_command_line
    except UsageError as error:
        print_text(str(error), sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)
    run_command_line()


if __name__ == "__main__":
    main()
