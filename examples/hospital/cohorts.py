"""Write synthetic chest CT studies for the three sites of the tutorial.

    python -m examples.hospital.cohorts FOLDER

Each site gets a folder with one DICOM slice for each patient, and the table `manifest.csv`.
"""

from __future__ import annotations

import argparse
from datetime import UTC, datetime
from pathlib import Path

from examples.hospital.scanners import SimulatedCt

STATIONS = {"north": "CT01", "south": "CT02", "west": "CT03"}
PATIENTS = 150  # of each site


def write_cohort(folder: Path, station: str, patients: int = PATIENTS) -> None:
    """Scan patients, and write their slices and labels into a new folder."""
    folder.mkdir(parents=True)
    scanner = SimulatedCt(station, slices=1)
    lines = ["file,label,patient"]
    for number in range(patients):
        study = scanner.scan_patient(number, datetime.now(UTC))
        image = study.objects[0]
        name = f"{number:04}.dcm"
        image.save_as(folder / name, enforce_file_format=True)
        lines.append(f"{name},{study.label},{image.PatientID}")
    (folder / "manifest.csv").write_text("\n".join(lines) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser(description="Write synthetic CT for three sites.")
    parser.add_argument("folder", type=Path)
    folder = parser.parse_args().folder
    for site, station in STATIONS.items():
        try:
            write_cohort(folder / site / "ct", station)
        except OSError as error:
            parser.error(f"{error}; choose a new folder that you can write to")
        print(f"wrote {PATIENTS} patients to {folder / site / 'ct'}")


if __name__ == "__main__":
    main()
