"""Measure the peak memory of `p2pftl predict` with as many structures as TotalSegmentator has.

The network is the smallest U-Net, trained for one step, and the volume is noise. The volume is
segmented at its own spacing, without a border that could be cropped. The command fails if the peak
resident memory, which includes mapped files, reaches the limit.

python -m benchmarks.many_structures [--shape 500 512 512] [--patch 512 512] [--limit 4]
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt
import yaml

from benchmarks.measure import GIGABYTE
from benchmarks.watch import watch

STRUCTURES = 117
CASES = 8
VOXEL_MM = 1.5
COMMAND = (sys.executable, "-m", "p2pftl")


def write_volume(path: Path, voxels: npt.NDArray[np.int16]) -> None:
    """Write voxels [slices, rows, columns] as NIfTI."""
    import nibabel

    affine = np.diag([-VOXEL_MM, -VOXEL_MM, VOXEL_MM, 1])
    nibabel.save(nibabel.Nifti1Image(voxels.T, affine), path)  # type: ignore[no-untyped-call]


def make_scan(shape: Sequence[int], generator: np.random.Generator) -> npt.NDArray[np.int16]:
    """Return noise in the range of soft tissue, with a tube of air."""
    hu = generator.integers(-100, 200, shape, np.int16)
    hu[:, 8:32, 8:32] = -1000
    return hu


def train_model(folder: Path, patch: Sequence[int], generator: np.random.Generator) -> Path:
    """Train on small volumes in which each structure is a column, and return the model file."""
    for case in range(CASES):
        labels = (generator.permutation(144) % (STRUCTURES + 1)).astype(np.int16)
        mask = labels.reshape(1, 12, 12).repeat(8, 0).repeat(4, 1).repeat(4, 2)
        write_volume(folder / f"ct{case}.nii", make_scan(mask.shape, generator))
        write_volume(folder / f"mask{case}.nii", mask)
    rows = [f"ct{case}.nii,mask{case}.nii,{case}" for case in range(CASES)]
    (folder / "cases.csv").write_text("\n".join(["file,mask,patient", *rows]))
    scenario = {
        "rounds": 1,
        "topology": {"use": "ring", "twins": 2},
        "data": {
            "use": "volumes",
            "path": "cases.csv",
            "structures": {f"part {k}": str(k) for k in range(1, STRUCTURES + 1)},
            "spacing": [VOXEL_MM] * 3,
        },
        "task": {"use": "segmentation", "dimensions": len(patch), "patch": [*patch], "width": 4},
        "training": {"steps": 1, "batch": 1},
    }
    (folder / "bench.yaml").write_text(yaml.safe_dump(scenario))
    run = ["run", "bench.yaml", "--executor", "local", "--out", "run", "--no-report"]
    watch([*COMMAND, *run], folder=folder, P2PFTL_CACHE=str(folder / "cache"))
    return folder / "run/models/ct-01.safetensors"


def main() -> None:
    """Print the peak memory and the processor time of the prediction."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--shape", type=int, nargs=3, default=(500, 512, 512))
    options.add_argument("--patch", type=int, nargs="+", default=(512, 512), help="2 or 3 sides")
    options.add_argument("--limit", type=float, default=4.0, help="GB")
    chosen = options.parse_args()
    generator = np.random.default_rng(0)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        model = train_model(folder, chosen.patch, generator)
        write_volume(folder / "trunk.nii", make_scan(chosen.shape, generator))
        predict = ["predict", str(model), "trunk.nii", "--out", "sizes.csv"]
        seen = watch([*COMMAND, *predict], folder=folder, memory=True, every=0.2)
    peak = seen.resident / GIGABYTE
    print(f"peak memory {peak:.2f} GB, {seen.cpu(seen.started, seen.ended):.0f} s of CPU time")
    if peak >= chosen.limit:
        sys.exit(f"the limit is {chosen.limit} GB")


if __name__ == "__main__":
    main()
