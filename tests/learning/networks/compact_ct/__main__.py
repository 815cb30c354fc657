"""Train the weights SYNTHETIC_CT_V2 again.

python -m tests.learning.networks.compact_ct [--out FOLDER]
"""

import argparse
import hashlib
import subprocess
import sys
from pathlib import Path

from safetensors.numpy import save_file

from p2pftl.learning.networks.bundled_weights import BUNDLED_WEIGHTS
from p2pftl.learning.networks.model_file import read_model_file

SCENARIO = Path(__file__).with_name("pretraining.yaml")
BUNDLED_FILE = BUNDLED_WEIGHTS["SYNTHETIC_CT_V2"].file


def save_backbone(run_folder: Path) -> Path:
    """Save the final model of the run without its head, and return the new file."""
    card, tensors = read_model_file(run_folder / "models" / "ct-01.safetensors")
    file = run_folder / BUNDLED_FILE.name
    save_file({name: tensors[name] for name in tensors if name not in card["head_tensors"]}, file)
    return file


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--out", type=Path, default="runs/compact-ct", help="the run folder")
    folder = parser.parse_args().out
    command = ["run", str(SCENARIO), "--executor", "local", "--resume", "--out", str(folder)]
    if exit_code := subprocess.call([sys.executable, "-m", "p2pftl", *command]):
        sys.exit(exit_code)
    for title, file in (("trained", save_backbone(folder)), ("bundled", BUNDLED_FILE)):
        print(f"{title} weights: {file}, SHA-256 {hashlib.sha256(file.read_bytes()).hexdigest()}")


if __name__ == "__main__":
    main()
