"""Run the command line as `python -m p2pftl`."""

from p2pftl.cli.main import main

if __name__ == "__main__":
    main()
