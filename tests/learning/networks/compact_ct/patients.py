"""Synthetic patients that are reserved for pretraining."""

from dataclasses import dataclass, replace

from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Sample
from p2pftl.data.kernel_table import BUILT_IN_KERNELS
from p2pftl.scanner.synthetic.sources.phantom_cache import PATIENT_SEED_BITS
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT, SyntheticSeries


@dataclass(frozen=True)
class ReservedPatients(SyntheticCT):
    """Like `synthetic_ct`, with patients that no data source of p2pftl can generate.

    A patient's anatomy follows from the patient's seed. These seeds lie above the range that the
    data sources use, whatever the seed of a scenario is. The seed also chooses the kernel.
    """

    def build_render_spec(
        self, sample: Sample, scanner: AcquisitionSettings, seed: int
    ) -> SyntheticSeries:
        """Return the series of the reserved patient of `sample`, scanned by `scanner`."""
        case = super().build_render_spec(sample, scanner, seed)
        kernel = BUILT_IN_KERNELS[case.seed % len(BUILT_IN_KERNELS)]
        return replace(
            case, seed=case.seed + 2**PATIENT_SEED_BITS, scanner=replace(scanner, kernel=kernel)
        )
