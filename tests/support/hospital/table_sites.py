"""Create and run sites whose tables name their patients."""

from pathlib import Path
from typing import Any

from p2pftl.hospital.admission import validate_and_ask_consent
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.site_run import run_site
from p2pftl.reporting.report.terminal.live import choose_display
from tests.support.hospital.federations import (
    SITES,
    join_and_seal,
)
from tests.support.hospital.node_threads import run_in_threads
from tests.support.hospital.nodes import (
    SCENARIO,
    federate,
    find_free_port,
    p2pftl,
    read_fingerprint,
    write_pictures,
)


def command(home: Path, *arguments: object) -> str:
    """Run a command that must succeed, and return its output."""
    result = p2pftl(home, *arguments)
    assert result.exit_code == 0, result.output
    return result.output


def init_table_site(folder: Path, name: str = "north") -> Path:
    """Create a site with the training patients ID-ill-0 to ID-ill-11, and as many healthy ones."""
    home = folder / name
    number = SITES.index(name) + 1
    write_pictures(home / "ct", number, learnable=True, count=16)
    parts = ["train"] * 12 + ["val", "val", "test", "test"]
    rows = [
        f"{label}/{k}.png,{label},ID-{label}-{k},{part}\n"
        for label in ("healthy", "ill")
        for k, part in enumerate(parts)
    ]
    (home / "ct/manifest.csv").write_text("file,label,patient,split\n" + "".join(rows))
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    command(home, "site", "init", name, url, f"--twin=ct-0{number}=ct", "--allow-non-private")
    return home


def federate_and_seal(folder: Path, count: int, **changes: Any) -> list[Path]:
    """Create `count` sites that are ready to run lung.federation, and return their homes."""
    write_pictures(folder / "public", 0, learnable=True, count=100)
    homes = [init_table_site(folder, name) for name in SITES[:count]]
    topology = {"use": "complete", "twins": count}
    data = SCENARIO["data"] | {"validation": 1e-9}
    made = federate(folder, sites=" ".join(SITES[:count]), topology=topology, data=data, **changes)
    for home in homes:
        join_and_seal(home, folder / "lung.federation", read_fingerprint(made))
    return homes


def run_nodes(*homes: Path) -> None:
    """Run the nodes to their end, each in a thread."""

    def run_node(home: Path) -> None:
        file = home.parent / "lung.federation"
        admission = validate_and_ask_consent(open_site(home / "site"), file, lambda rows: "")
        run_site(admission, "local", view=choose_display(quiet=True))

    run_in_threads(run_node, homes)
