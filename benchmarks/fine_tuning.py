"""Measure the bytes, CPU time and memory of `transfer: full` with the default embedding.

Two twins in one process fine-tune a pretrained ResNet-18 on PneumoniaMNIST, which is read from
$P2PFTL_DATA. With `--base`, another revision runs at the same time.

python -m benchmarks.fine_tuning [--base REVISION_OR_FOLDER]
"""

import argparse

from benchmarks.many_records import PNEUMONIA, print_comparison

SCENARIO: dict[str, object] = {
    "seed": 1,
    "rounds": 3,
    "method": "gossip",
    "topology": {"use": "complete", "twins": 2},
    "data": {**PNEUMONIA, "split": "iid"},
    "model": {"use": "timm/resnet18.a1_in1k", "size": 56},
    "transfer": "full",
    "training": {"optimizer": "adamw", "lr": 0.001, "batch": 32, "steps": 10},
    "evaluate": {"every": 3, "lead": "all"},
    "checkpoint": {"seconds": None},  # they come by the clock, so one run could have more of them
    "models": "none",
    "previews": False,
}


def main() -> None:
    """Print the figures of this checkout, and their ratios to those of the base."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--base", help="git revision, or folder of another checkout")
    print_comparison(SCENARIO, {"rounds": 1, "transfer": "head"}, options.parse_args().base)


if __name__ == "__main__":
    main()
