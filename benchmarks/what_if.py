"""Compare the cost of each setting of what-if with that of predict, and measure its memory.

python -m benchmarks.what_if [--images 48] [--memory-images 520]

The model is ResNet-18 at 224 pixels, and the DICOM slices have 512. what-if also scores the stored
images once, so a setting costs its command's CPU time minus that of predict. Memory is the peak of
Python's and NumPy's allocations, with a smaller network input so that many images are affordable.
"""

import argparse
import os
import tracemalloc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

import p2pftl
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.scanner.synthetic.dicom_write import DicomStudy, write_slice

SETTINGS: dict[str, Any] = {"hu_offset": 20, "kernel": "bone", "dose": 0.5}


def write_slices(folder: Path, count: int, side: int) -> Path:
    """Write noisy water cylinders, one per patient, with two kernels in turn."""
    folder.mkdir()
    generator = np.random.default_rng(0)
    is_inside = np.hypot(*(np.indices((side, side)) - side / 2)) < 0.4 * side
    for k in range(count):
        hu = np.where(is_inside, generator.normal(0, 20, (side, side)), -1000).astype(np.int16)
        scanner = AcquisitionSettings(kernel=("soft", "standard")[k % 2])
        study = DicomStudy(f"p{k}", (k,), "F", 60)
        write_slice(folder / f"{k}.dcm", hu, scanner, study, 1, 0.0, 0.7)
    return folder


def train_model(slices: Path, size: int, out: Path) -> p2pftl.Model:
    scenario = {
        "name": "what-if",
        "seed": 1,
        "rounds": 1,
        "method": "gossip_lda",
        "topology": {"use": "complete", "twins": 2},
        "data": {"use": "dicom", "path": str(slices), "label": "kernel_group", "size": size},
        "model": {"use": "timm/resnet18.a1_in1k", "size": size},
    }
    p2pftl.run(scenario, out=out, quiet=True, report=False)
    return p2pftl.load_model(out / "models/ct-01.safetensors")


def measure_cpu_seconds(work: Callable[[], object]) -> float:
    started = sum(os.times()[:4])
    work()
    return sum(os.times()[:4]) - started


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--images", type=int, default=48)
    parser.add_argument("--memory-images", type=int, default=520, help="and twice as many")
    given = parser.parse_args()
    with TemporaryDirectory() as scratch:
        folder = Path(scratch)
        os.environ["P2PFTL_CACHE"] = str(folder / "cache")
        training = write_slices(folder / "training", 16, 64)
        model = train_model(training, 224, folder / "large")
        slices = write_slices(folder / "slices", given.images, 512)
        model.what_if(slices / "0.dcm", **SETTINGS)  # imports the libraries
        predict = min(measure_cpu_seconds(partial(model.predict, slices)) for _ in range(2))
        print(f"predict: {1000 * predict / given.images:.0f} ms per slice")
        for name, value in SETTINGS.items():
            seconds = measure_cpu_seconds(partial(model.what_if, slices, **{name: value}))
            print(f"{name}: {seconds / predict - 1:.2f} times predict")
        model = train_model(training, 64, folder / "small")
        for count in (given.memory_images, 2 * given.memory_images):
            slices = write_slices(folder / str(count), count, 128)
            tracemalloc.start()
            model.what_if(slices, hu_offset=20)
            print(f"memory for {count} slices: {tracemalloc.get_traced_memory()[1] / 1e6:.1f} MB")
            tracemalloc.stop()


if __name__ == "__main__":
    main()
