"""The test set of a run, and the predictions of the twins' final models for it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any

import numpy as np

from p2pftl.core.intervals import (
    Estimate,
    Floats,
    Integers,
)
from p2pftl.data.grouping import group_by
from p2pftl.gossip_lda.heads import OWN
from p2pftl.learning.thresholds import DEFAULT_THRESHOLD, Threshold
from p2pftl.reporting.results.evaluation.detections import (
    DetectorPredictions,
    ScoredDetections,
)
from p2pftl.reporting.results.evaluation.predictions import PredictionTable


@dataclass(frozen=True)
class HeldOutSet:
    """The patient, site and subgroup of each test image of a run.

    The N images are in test set order.

    Attributes:
        flow: content of the `evaluation.flow` entry of summary.json
        patients: patient index of each image, [N]
        subgroups: kind ("site", "vendor", "kernel") -> the subgroup of each image, "" for none
        positive: index of the positive class in a binary task
        is_assumed: whether the positive class is a guess, because neither the scenario nor the
            class names identify it
        owners: the twin that tests each image, [N]. Empty if every twin tests all images.
        has_patients: False if `patients` are only blocks of files, or single images
        unit: the unit that is scored, such as "study" if labels belong to bags of images
        pooling: description of how the images of a bag are combined into one prediction
        sites: the twin whose site each image is from, "" for none
        origins: the true site or scanner of each image, as far as it is known
        columns: ordered group names for each key of `subgroups` that is a column of the data table
        covariate_baselines: covariates -> logits [N, classes] from those covariates alone
        lead: the scenario's `evaluate.lead`, with "all" for "auto" unless the twins are sites
        is_within_sites: whether each site is scored separately, with its own model
    """

    flow: Mapping[str, object]
    patients: Integers
    subgroups: Mapping[str, Sequence[str]]
    positive: int | None = None
    is_assumed: bool = False
    owners: Sequence[str] = ()
    has_patients: bool = True
    unit: str = "image"
    pooling: str = ""
    sites: Sequence[str] = ()
    origins: Sequence[str] = ()
    columns: Mapping[str, Sequence[str]] = field(default_factory=dict, kw_only=True)
    covariate_baselines: Mapping[str, Floats] = field(default_factory=dict, kw_only=True)
    lead: str = field(default="auto", kw_only=True)
    is_within_sites: bool = field(default=False, kw_only=True)

    @cached_property
    def site_rows(self) -> Mapping[str, Integers]:
        """The indices of each site's images, ascending."""
        rows = group_by(range(len(self.sites)), self.sites.__getitem__)
        return {site: np.array(own) for site, own in rows.items()}

    def assign_to_site_twins(self, rows: Integers) -> HeldOutSet:
        """Return a subset of the test set in which each image is tested only by its site's twin.

        `rows` selects the images.
        """
        sites = [self.sites[row] for row in rows]
        return replace(
            self,
            patients=self.patients[rows],
            subgroups={kind: [own[row] for row in rows] for kind, own in self.subgroups.items()},
            owners=sites,
            sites=sites,
            origins=[self.origins[row] for row in rows] if self.origins else (),
            covariate_baselines={key: own[rows] for key, own in self.covariate_baselines.items()},
        )


@dataclass(frozen=True)
class TwinPredictions:
    """Predictions of a twin's final classifier on its test images.

    Attributes:
        logits: [images, classes]
        labels: [images]
        heads: logits of the shared and the local closed-form head, if the twin has them
    """

    logits: Floats
    labels: Integers
    threshold: Threshold | None
    heads: Mapping[str, Floats] = field(default_factory=dict, kw_only=True)

    def select(self, rows: Integers) -> TwinPredictions:
        """Return the predictions for the images in `rows`."""
        heads = {name: logits[rows] for name, logits in self.heads.items()}
        return TwinPredictions(self.logits[rows], self.labels[rows], self.threshold, heads=heads)


@dataclass
class RunPredictionSet:
    """A run's test set, and what its honest twins have reported on it so far, for any task."""

    test: HeldOutSet
    twins: dict[str, TwinPredictions] = field(default_factory=dict)
    detectors: dict[str, DetectorPredictions] = field(default_factory=dict, kw_only=True)
    at_sites: dict[str, Estimate | None] = field(default_factory=dict, kw_only=True)
    """For other tasks, each twin's leading metric on the test cases of its own site."""
    on_common_test: Estimate | None = field(default=None, kw_only=True)
    """For other tasks, the twins' mean leading metric on the test cases of all sites."""
    local: RunPredictionSet | None = field(default=None, kw_only=True)
    """Predictions of the local-only models of a live site."""
    is_calibrated: bool = field(default=True, kw_only=True)
    """False if the predictions only rank the images, so that no threshold applies to them."""

    @property
    def tested_twins(self) -> set[str]:
        """The names of the twins that have test results."""
        return {*self.twins, *self.detectors, *self.at_sites}

    def restrict_to_own_sites(self, sites: Sequence[str]) -> RunPredictionSet:
        """Restrict each twin's predictions to the test images of its own site.

        Only the twins of `sites` are kept.

        `sites` is empty if no tested site has a twin, as in pooled training or at a site that was
        left out. All predictions are then kept.
        """
        test = replace(self.test, is_within_sites=True)
        if not sites:
            return replace(self, test=test)
        sites = [site for site in sites if site in self.tested_twins]
        at_sites = {site: self.at_sites.get(site) for site in sites}
        if test.owners or not sites or not (self.twins or self.detectors):
            return replace(self, test=test, at_sites=at_sites)
        site_of_image = np.array(test.sites)
        rows = {site: np.flatnonzero(site_of_image == site) for site in sites}
        test = test.assign_to_site_twins(np.concatenate([*rows.values()]))
        restricted = RunPredictionSet(test, at_sites=at_sites, is_calibrated=self.is_calibrated)
        for site in sites:
            restricted.add_twin_predictions(
                site, (self.twins or self.detectors)[site].select(rows[site])
            )
        return restricted

    def with_local_heads(self) -> RunPredictionSet | None:
        """Return the test predictions of the linear heads that twins fitted to local data only.

        The result is None if the twins have no closed-form heads.
        """
        if not any(twin.heads for twin in self.twins.values()):
            return None
        twins = {}
        for name, twin in self.twins.items():
            logits = twin.heads.get(OWN, twin.logits)  # without a shared head, a twin uses its own
            twins[name] = TwinPredictions(logits, twin.labels, None)
        return RunPredictionSet(self.test, twins, is_calibrated=False)

    def without_twin(self, twin: str, test: HeldOutSet) -> RunPredictionSet:
        """Return a copy that omits one twin's predictions and uses the given test set."""
        by_twin = {key: value for key, value in vars(self).items() if isinstance(value, dict)}
        kept: dict[str, Any] = {
            key: {name: entry for name, entry in entries.items() if name != twin}
            for key, entries in by_twin.items()
        }
        return RunPredictionSet(
            test, **kept, local=self.local and self.local.without_twin(twin, test)
        )

    def add_twin_predictions(
        self, twin: str, predictions: TwinPredictions | DetectorPredictions
    ) -> None:
        """Add one twin's test predictions, from a classifier or a detector, to this set."""
        if isinstance(predictions, DetectorPredictions):
            self.detectors[twin] = predictions
        else:
            self.twins[twin] = predictions

    def join_detections(self) -> list[ScoredDetections]:
        """Return each twin's detections, ready for scoring.

        If the twins test different images, their detections are concatenated into
        one item. The list is empty if some test images have no predictions.
        """
        owners = [*dict.fromkeys(self.test.owners)]
        if not (self.detectors.keys() >= {*owners} and len(self.test.patients)):
            return []
        groups = [owners] if owners else [[name] for name in self.detectors]
        patients = np.unique(self.test.patients, return_inverse=True)[1]
        return [
            ScoredDetections.join([self.detectors[name] for name in names], patients)
            for names in groups
        ]

    def tabulate(self) -> PredictionTable | None:
        """Combine the twins' class predictions into the table from which metrics are computed.

        The result is None if any test image has no prediction.
        """
        names = list(dict.fromkeys(self.test.owners)) or list(self.twins)
        if not names or not self.twins.keys() >= set(names):
            return None
        twins = [self.twins[name] for name in names]
        thresholds = [
            np.full(len(twin.labels), twin.threshold.value if twin.threshold else DEFAULT_THRESHOLD)
            for twin in twins
        ]
        # If each twin tested different images, an image has the output of only one model.
        models = 1 if self.test.owners else len(twins)
        logits = np.concatenate([twin.logits for twin in twins])
        table = PredictionTable.from_logits(
            logits.reshape(models, -1, logits.shape[1]),
            np.concatenate([twin.labels for twin in twins]).reshape(models, -1)[0],
            self.test.patients,
            self.test.positive,
            np.concatenate(thresholds).reshape(models, -1),
        )
        sites = np.array(self.test.sites, str)
        return replace(table, sites=sites, is_within_sites=self.test.is_within_sites)
