"""Compare the round time of this checkout with that of another, to a per cent or two.

Both run at the same time on the same core, with all twins in one process. The system lets them take
turns every few milliseconds, so whatever else slows the machine slows both alike.

python -m benchmarks.revisions OTHER_CHECKOUT [--models M1 M2 R18] [--twins 2] [--rounds 8]
[--methods gossip fedprox scaffold gossip_exact]
"""

import argparse
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import product
from pathlib import Path

import yaml

from benchmarks.workload import MODELS, Workload, scenario, write_noise
from p2pftl.core.events import RoundDone
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events
from p2pftl.scenario.methods import METHODS


def time_round(file: Path, checkout: Path, out: Path) -> float:
    """Run a scenario with the code of `checkout`, and return the mean seconds of a round.

    The first round and the last two do not count: the other run may not be under way then.
    """
    command = [sys.executable, "-m", "p2pftl", "run", str(file), "--executor", "local", "--quiet"]
    subprocess.run([*command, "--out", out], cwd=checkout, check=True, stdout=subprocess.DEVNULL)
    events = read_events(out / EVENTS_FILE)
    ends = {event.round: wall for wall, event in events if isinstance(event, RoundDone)}
    last = max(ends) - 2
    return (ends[last] - ends[0]) / last


def main() -> None:
    """Print the ratio for each model and method."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("other", type=Path, help="folder that holds another p2pftl/")
    options.add_argument("--models", nargs="+", choices=MODELS, default=list(MODELS))
    options.add_argument("--twins", type=int, default=2)
    options.add_argument("--rounds", type=int, default=8)
    options.add_argument("--methods", nargs="+", choices=METHODS, default=["gossip"])
    chosen = options.parse_args()
    if chosen.rounds < 4 or not (chosen.other / "p2pftl").is_dir():
        options.error("needs a folder that holds p2pftl/, and at least 4 rounds")
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    checkouts = Path(__file__).parents[1], chosen.other
    for model, method in product(chosen.models, chosen.methods):
        with tempfile.TemporaryDirectory() as name, ThreadPoolExecutor(2) as pool:
            folder = Path(name)
            work = Workload(model, chosen.twins, chosen.rounds)
            archive = folder / "noise.npz"
            file = folder / "bench.yaml"
            write_noise(archive, work)
            # checkpoints come by the clock, so one run could have more of them
            keys = scenario(work, archive, method=method, checkpoint={"seconds": None})
            file.write_text(yaml.safe_dump(keys))
            runs = folder / "this", folder / "other"
            this, other = pool.map(partial(time_round, file), checkouts, runs)
        print(f"{model}, {method}: {this:.3f} s over {other:.3f} s = {this / other:.3f}")


if __name__ == "__main__":
    main()
