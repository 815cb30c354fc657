"""Render the quickstart's scans again.

python -m tests.scanner.synthetic.quickstart_scans [--out FILE]
"""

import argparse
from collections.abc import Iterator, Sequence
from pathlib import Path

from p2pftl.scanner.synthetic.sources.phantom_cache import (
    SyntheticCaseSpec,
    SyntheticSource,
    assign_scanners,
    render_cases,
)
from p2pftl.scanner.synthetic.sources.shipped_scans import ARCHIVE, ShippedScan, write_shipped_scans
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario

SCENARIO = Path(__file__).parents[3] / "scenarios" / "quickstart.yaml"


def list_quickstart_cases() -> list[SyntheticCaseSpec]:
    """List each patient of the quickstart with the scanner that scans the patient."""
    scenario = load_scenario(SCENARIO)
    source = scenario.data.source
    assert isinstance(source, SyntheticSource)
    federation = build_federation(scenario)
    assigned = assign_scanners(federation.acquired_shards, federation.acquired_by)
    return [source.build_render_spec(*pair, scenario.seed) for pair in assigned.values()]


def render_scans(cases: Sequence[SyntheticCaseSpec]) -> Iterator[ShippedScan]:
    """Render and scan the cases, using neither the cache nor the installed archive."""
    for case, stored in zip(cases, render_cases(cases), strict=True):
        yield ShippedScan(case.cache_name, stored.facts, stored.files)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default=ARCHIVE, help="default: the installed archive")
    file = parser.parse_args().out
    cases = list_quickstart_cases()
    write_shipped_scans(render_scans(cases), file)
    print(f"{file}: {len(cases)} scans, {file.stat().st_size / 1e6:.2f} MB")


if __name__ == "__main__":
    main()
