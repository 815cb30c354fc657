"""Create and run one site through the command line."""

from pathlib import Path
from typing import Any

from tests.support.hospital.nodes import federate, find_free_port, p2pftl, read_fingerprint


def run_one_site(folder: Path, *options: str, **changes: Any) -> Any:
    """Federate north alone unless that was done, and run its node."""
    if changes:
        options = (
            *options,
            "--accept",
            read_fingerprint(federate(folder, sites="north", **changes)),
        )
    return p2pftl(
        folder, "run", "lung.federation", "--site=north/site", "--executor=local", *options
    )


def init_one_site(folder: Path) -> None:
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    result = p2pftl(
        folder / "north",
        "site",
        "init",
        "north",
        url,
        "--twin=ct-01=a",
        "--twin=ct-02=b",
        "--allow-non-private",
    )
    assert result.exit_code == 0, result.output
