"""Start the command line, as `p2pftl` or as `python -m p2pftl`."""

import sys
from pathlib import Path

from p2pftl.core.errors import UsageError
from p2pftl.core.utils.import_path import keep_children_from_working_folder
from p2pftl.core.utils.operating_system import check_operating_system
from p2pftl.core.utils.terminal_text import print_text


def main() -> None:
    """Import the command line and run it. Ctrl-C during the import exits with code 130."""
    keep_children_from_working_folder()
    try:
        check_operating_system()
        from p2pftl.cli.main import main as run_command_line
    except UsageError as error:
        print_text(str(error), sys.stderr)
        sys.exit(2)
    except KeyboardInterrupt:
        sys.exit(130)
    run_command_line()


def _forget_working_folder() -> None:
    """Remove the folder that `python -m` puts first on the import path, unless p2pftl is in it."""
    # A file such as opendp.py in that folder would run in place of a library.
    if not sys.flags.safe_path and Path(sys.path[0]) != Path(__file__).parents[1]:
        del sys.path[0]


if __name__ == "__main__":
    _forget_working_folder()
    main()
