"""Store the rules by which each experiment takes images and masks.

The rules are kept in the index, because a node also files what is pulled for another experiment.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from pydantic import TypeAdapter

from p2pftl.data.dicom.folder import DicomSource
from p2pftl.data.dicom.kernels import KernelGroup, find_user_defined_kernel
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.dicom.slice_header import SliceHeader
from p2pftl.data.sources.volumes import Volumes
from p2pftl.hospital.pacs.store import StudyStore


@dataclass(frozen=True)
class IntakeRules:
    """An experiment's rules for which incoming DICOM images and masks to accept.

    These are the keys of its section `data` that apply before de-identification.
    """

    series: SeriesChoice
    kernels: dict[str, KernelGroup]
    assume_hu: bool
    structures: dict[str, str] = field(default_factory=dict)
    automatic_masks: bool = False

    @classmethod
    def from_source(cls, source: DicomSource) -> IntakeRules:
        """Extract the rules for accepting incoming DICOM images from a data source's settings."""
        rules = cls(source.series or SeriesChoice(), dict(source.kernels), source.assume_hu)
        if not isinstance(source, Volumes):
            return rules
        return replace(rules, structures=source.structures, automatic_masks=source.automatic_masks)

    def matches_image(self, slices: Sequence[SliceHeader]) -> bool:
        """Return whether a DICOM image meets the experiment's criteria for selecting series.

        `slices` holds the frames of the image. The criteria are those of `data.series`.
        """
        if added := find_user_defined_kernel(slices[0].kernel_text, self.kernels):
            slices = [replace(own, kernel=added[0], kernel_group=added[1]) for own in slices]
        return self.series.find_exclusion_reasons([slices]) == [None]


_JSON = TypeAdapter(IntakeRules)


def save_intake_rules(store: StudyStore, source: DicomSource) -> None:
    """Save an experiment's rules for accepting DICOM images in the site's database.

    The experiment is the one that `store` was opened for.
    """
    store.query(
        "INSERT INTO experiments (key, rules) VALUES (this_experiment(), ?)"
        " ON CONFLICT DO UPDATE SET rules = excluded.rules WHERE rules IS NOT excluded.rules",
        _JSON.dump_json(IntakeRules.from_source(source)).decode(),
    )


def read_intake_rules(store: StudyStore, experiment: str) -> IntakeRules | None:
    """Read an experiment's rules for accepting DICOM images from the site's database.

    The result is None if they were never recorded.
    """
    rows = store.query("SELECT rules FROM experiments WHERE key = ? AND rules NOT NULL", experiment)
    return _JSON.validate_json(rows[0][0]) if rows else None
