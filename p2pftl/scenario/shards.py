"""List the data of a simulation, and divide them among the twins."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, Shard, SiteSource
from p2pftl.data.holdout.private_shards import adopt_shards, draw_shards_independently
from p2pftl.data.sources.domains import Domains, make_twin_shards
from p2pftl.data.sources.medmnist import MedMnist
from p2pftl.learning.privacy.settings import Privacy
from p2pftl.scenario.schema import Scenario


def list_scenario_samples(
    scenario: Scenario, scanners: Mapping[str, AcquisitionSettings], privacy: Privacy | None
) -> Catalogue:
    """List a scenario's samples. With `privacy`, the files of each patient are read alone."""
    source = scenario.data.source
    if privacy and isinstance(source, SiteSource):
        source = replace(source, independent_patients=True)
    return source.list_samples(scanners, scenario.data_seed)


def divide_among_twins(
    scenario: Scenario,
    catalogue: Catalogue,
    scanners: Mapping[str, AcquisitionSettings],
    privacy: Privacy | None,
) -> dict[str, Shard]:
    """Divide the result of `list_scenario_samples` among the twins, the keys of `scanners`.

    Raises:
        DataError: the catalogue's objection, E165 for a split that privacy does not cover, and
            the errors of `make_twin_shards`
    """
    if catalogue.objection:
        raise catalogue.objection
    data = scenario.data
    settings = tuple(scanners), data.split, data.test, data.validation, scenario.data_seed
    if privacy and privacy.randomness == "system" and not catalogue.synthetic:
        if data.folds or data.left_out_sites or isinstance(data.source, Domains | MedMnist):
            problem = "with folds, left_out_sites, domains or medmnist, one patient moves others"
            fix = "remove them, or use privacy.randomness: seed to measure only the cost of noise"
            raise DataError(codes.PRIVACY_LEAK, problem, where="data", fix=fix)
        return draw_shards_independently(catalogue, *settings)
    if privacy and isinstance(data.source, SiteSource):
        ordinary = list_scenario_samples(scenario, scanners, None)
        return adopt_shards(divide_among_twins(scenario, ordinary, scanners, None), catalogue)
    return make_twin_shards(data.source, catalogue, *settings, data.left_out_sites, data.test_fold)
