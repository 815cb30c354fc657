"""Write synthetic chest CT for the three sites of the tutorial.

    python -m examples.hospital.cohorts FOLDER

Each site gets a folder with one DICOM slice for each patient, and the table `manifest.csv`. North
and south are large. West learns from a few patients, and its table marks all others as test.
"""

import argparse
import shutil
from collections.abc import Sequence
from itertools import islice
from pathlib import Path

from p2pftl.core.errors import P2pftlError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Sample, Shard
from p2pftl.scanner.synthetic.sources.thorax import TASK_CLASSES, SyntheticCT

PATIENTS = {"north": 200, "south": 200, "west": 170}
SMALL_SITE = "west"
LABELLED_PATIENTS = 20  # of the small site
CLASSES = ("ggo", "consolidation")
# A third of the source's patients are normal. They are too easy to recognise, and are left out.
SOURCE = SyntheticCT(task="opacity_type", patients=2 * sum(PATIENTS.values()), slices=1)
SOURCE_CLASSES = TASK_CLASSES[SOURCE.task]
SCANNERS = {
    "north": AcquisitionSettings(vendor="SIEMENS"),
    "south": AcquisitionSettings(vendor="GE"),
    "west": AcquisitionSettings(vendor="PHILIPS"),
}
SEED = 101  # seed 0 would repeat the patients of the default public images


def scan_patients() -> dict[str, Sequence[Sample]]:
    """Scan the patients of all sites into p2pftl's cache, and return each site's slices."""
    listed = SOURCE.list_samples(SCANNERS, SEED).samples
    samples = (sample for sample in listed if SOURCE_CLASSES[sample.label] in CLASSES)
    shards = {
        site: Shard(tuple(islice(samples, count)), (), ()) for site, count in PATIENTS.items()
    }
    scanned = SOURCE.prepare(shards, SCANNERS, SEED, lambda done, total: None)
    return {site: shard.train for site, shard in scanned.items()}


def write_cohorts(folder: Path) -> None:
    """Write each site's slices and their table into the new folder `folder/SITE/ct`."""
    for site in PATIENTS:  # before the scans, so that a wrong folder fails at once
        (folder / site / "ct").mkdir(parents=True)
    for site, samples in scan_patients().items():
        lines = ["file,label,patient,split"]
        for number, sample in enumerate(samples):
            name = f"{number:04}.dcm"
            shutil.copyfile(sample.file, folder / site / "ct" / name)
            split = _choose_split(site, number)
            lines.append(f"{name},{SOURCE_CLASSES[sample.label]},{sample.patient},{split}")
        (folder / site / "ct" / "manifest.csv").write_text("\n".join(lines) + "\n")


def _choose_split(site: str, number: int) -> str:
    if site != SMALL_SITE:
        return ""
    return "train" if number < LABELLED_PATIENTS else "test"


def main() -> None:
    parser = argparse.ArgumentParser(description="Write synthetic CT for three sites.")
    parser.add_argument("folder", type=Path)
    folder = parser.parse_args().folder
    try:
        write_cohorts(folder)
    except OSError as error:
        parser.error(f"{error}; choose a new folder that you can write to")
    except P2pftlError as error:
        parser.error(str(error))
    for site, count in PATIENTS.items():
        print(f"wrote {count} patients to {folder / site / 'ct'}")


if __name__ == "__main__":
    main()
