"""Restrict a twin to the cohort that its operator has sealed.

A patient pays for a private release only once in an experiment, so the release must wait until the
cohort is complete. A seal lists each series or image with its label. Data that are added or
relabelled later stay out until the next seal. Data that are withdrawn leave at once.

`sealed_files` hides the later rows and files from the listing itself.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Literal

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import Catalogue, Sample, Shard
from p2pftl.hospital.membership.decisions import DecisionStore, Seal
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.privacy.patients import compute_keyed_hash

SealState = Literal["unsealed", "outdated", "ready"]
"""With "outdated", the node must restart to read the files that were sealed."""


@dataclass
class CohortSealTracker:
    """A tracker of which patient data the operator has approved for one running twin.

    An approval is called a seal.

    Attributes:
        at_start: the seal from before the node read its files
        loaded: digests of the images that were read then. None for a twin that receives studies,
            which reads them again between rounds.
        latest: the seal at the last call of `refresh`
        in_use: the seal that covers the data of the current round, or None
        withdrawn: those of `loaded` that have been withdrawn since
        is_suspended: whether the operator must first decide on an alias, see `aliases`
    """

    decisions: DecisionStore
    twin: str
    at_start: Seal | None = None
    loaded: frozenset[bytes] | None = None
    latest: Seal | None = None
    in_use: Seal | None = None
    withdrawn: frozenset[bytes] = frozenset()
    is_suspended: bool = False

    @property
    def state(self) -> SealState:
        if self.latest is None or self.twin not in self.latest.digests:
            return "unsealed"
        if self.latest != self.at_start and self.loaded is not None:
            differing = self.loaded ^ self.latest.digests[self.twin]
            if not differing <= self.withdrawn:
                return "outdated"
        return "unsealed" if self.is_suspended else "ready"

    @property
    def has_changed(self) -> bool:
        """Whether the operator has approved a new patient cohort that the next round will use."""
        return self.state == "ready" and self.latest != self.in_use

    def refresh(self) -> None:
        """Reload the operator's approval of the patient cohort from disk.

        Call this between rounds.
        """
        self.latest = self.decisions.read_cohort_seal()

    def begin_round(self) -> None:
        """Switch to the most recently approved patient cohort at the start of a round.

        This takes effect only once the twin has loaded that cohort's data.
        """
        self.in_use = self.latest if self.state == "ready" else None

    def is_current(self) -> bool:
        """Return whether the current round uses the most recently approved patient cohort."""
        return self.in_use is not None and self.in_use == self.decisions.read_cohort_seal()


def get_sealed_data_hashes(seal: Seal | None, twin: str) -> frozenset[bytes] | None:
    """Return the hashes of the samples that the operator has approved for a twin to use.

    The result is None if all samples are approved, including later ones.
    """
    if seal is None or twin not in seal.digests:
        return frozenset()
    return None if seal.is_continuous else seal.digests[twin]


def is_sealed(site: Site, twin: str) -> bool:
    """Return whether the operator has sealed a fixed list of samples for a twin."""
    seal = DecisionStore(site.folder, site.experiment).read_cohort_seal()
    return bool(get_sealed_data_hashes(seal, twin))


def hash_samples(site: Site, catalogue: Catalogue) -> list[bytes]:
    """Return a keyed hash of each sample's patient, pixels and label."""
    secret = site.secret
    contents = (
        repr((identity.patient[:1], identity.images, int(sample.label), sample.targets))
        for sample, identity in zip(catalogue.samples, catalogue.identities, strict=True)
    )
    return [compute_keyed_hash(secret, b"seal", content.encode()) for content in contents]


def keep_sealed_samples(
    site: Site, twin: str, catalogue: Catalogue, shard: Shard
) -> tuple[Catalogue, Shard]:
    """Remove the images that were added or changed after the operator approved the cohort.

    This applies to a twin that reads a folder or table.

    Raises:
        UsageError: E640 if none of the sealed images is left
    """
    sealed = get_sealed_data_hashes(
        DecisionStore(site.folder, site.experiment).read_cohort_seal(), twin
    )
    if not sealed:
        return catalogue, shard
    is_kept = [digest in sealed for digest in hash_samples(site, catalogue)]
    if all(is_kept):
        return catalogue, shard
    if not any(is_kept):
        problem = "none of the twin's images is in the sealed cohort"
        fix = "restore the sealed data, or run p2pftl site seal again"
        raise UsageError(codes.INVALID_SITE, problem, fix=fix)
    count = format_count(is_kept.count(False), "image")
    note = f"{count} left out, added or changed after the seal; p2pftl site seal includes them"
    catalogue = replace(catalogue.select_samples(is_kept), notes=(*catalogue.notes, note))
    kept = set(catalogue.samples)

    def select_sealed_samples(samples: Sequence[Sample]) -> tuple[Sample, ...]:
        return tuple(sample for sample in samples if sample in kept)

    return catalogue, replace(
        shard,
        train=select_sealed_samples(shard.train),
        validation=select_sealed_samples(shard.validation),
        test=select_sealed_samples(shard.test),
    )
