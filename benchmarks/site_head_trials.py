"""Make each site of a federation small in turn, and score its head; see `site_heads`.

This file also runs with earlier versions of p2pftl, so it imports nothing from `benchmarks`.

python benchmarks/site_head_trials.py FEATURES.npz
"""

import argparse
import json
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt
from scipy.special import log_softmax

from p2pftl.core.intervals import compute_auroc
from p2pftl.gossip_lda.heads import LocalData, PeerStatistics, SiteHead, fit_site_head
from p2pftl.gossip_lda.private import statistics as private
from p2pftl.gossip_lda.private.contributions import sum_patient_statistics
from p2pftl.gossip_lda.private.heads import fit_private_site_head, standardise_head
from p2pftl.gossip_lda.record import FactorRecord, add_records
from p2pftl.learning.lda.class_statistics import REGRESSION
from p2pftl.learning.lda.projection import Floats, Projection
from p2pftl.learning.lda.ridge import LinearHead, Penalty
from p2pftl.learning.lda.site_rows import Labels, SiteRows
from p2pftl.learning.privacy.settings import Privacy

# Trials over all sites, by the number of patients
TRIALS = {"10": 36, "20": 9, "50": 9, "all": 9, "4": 18}
FURTHER_TRIALS = {"10": 12}
MOST_PATIENTS = 0.7  # the share of a site's patients that may train
SKEWED_TRIALS = 12
SKEWED_SITES = 8
ALPHA = 0.1
UNLIKE_SCANNERS = ("GE-LightSpeed16", "Philips", "Siemens")
EPSILON = 3
PRIVATE_CASES = {
    "breast ultrasound": "breast_us",
    "nodules": "lidc_nodules",
    "nodules, unlike labels": "lidc_nodules",
    "three classes, random sites": "covid_xray",
}


class Trial(NamedTuple):
    own: SiteRows
    peers: list[SiteRows]
    test: SiteRows


# The trials of a case have the same peers.
sum_clipped = lru_cache(maxsize=32)(sum_patient_statistics)


@lru_cache(maxsize=32)
def make_record(rows: SiteRows) -> FactorRecord:
    return FactorRecord.from_rows((rows, rows.mask_usable_rows()))


def make_local_data(rows: SiteRows) -> LocalData:
    everyone = rows.mask_usable_rows()
    return LocalData(rows, rows.select_rows(~everyone), everyone, make_record(rows))


def list_small_sites(
    rows: SiteRows, sites: Labels, trials: Mapping[str, int]
) -> Iterator[tuple[str, Trial]]:
    """Yield trials in which one site trains on few patients, and is tested on its others."""
    cohorts = [rows.select_rows(sites == name) for name in np.unique(sites)]
    generator = np.random.default_rng(1)
    for size, count in trials.items():
        for number in range(count):
            k = number % len(cohorts)
            cohort = cohorts[k]
            patients = np.unique(cohort.patients)
            limit = int(MOST_PATIENTS * len(patients))
            kept = limit if size == "all" else min(limit, int(size))
            while True:  # training alone needs all classes, and so does the test
                drawn = generator.choice(patients, kept, replace=False)
                is_drawn = np.isin(cohort.patients, drawn)
                own = cohort.select_rows(is_drawn)
                test = cohort.select_rows(~is_drawn)
                if own.count_patients().all() and test.count_patients().all():
                    break
            yield f"{size} patients", Trial(own, cohorts[:k] + cohorts[k + 1 :], test)


def list_labels_of_small_sites(
    rows: SiteRows, sites: Labels, labels: Sequence[npt.NDArray[np.bool_]]
) -> Iterator[tuple[str, Trial]]:
    """Yield a trial for each label of a site with 10 patients, which may lack a label.

    A multi-label task fits each label as two classes, on the same patients.
    """
    blocks = [replace(rows, labels=label.astype(np.int64)) for label in labels]
    generator = np.random.default_rng(1)
    for name in np.unique(sites):
        drawn = generator.choice(np.unique(rows.patients[sites == name]), 10, replace=False)
        is_drawn = np.isin(rows.patients, drawn)
        others = np.unique(sites[sites != name])
        for block in blocks:
            peers = [block.select_rows(sites == other) for other in others]
            test = block.select_rows((sites == name) & ~is_drawn)
            if test.count_patients().all():
                yield "10 patients", Trial(block.select_rows(is_drawn), peers, test)


def list_skewed_sites(rows: SiteRows) -> Iterator[tuple[str, Trial]]:
    """Yield trials with a Dirichlet split, which are tested on a third of all patients."""
    generator = np.random.default_rng(1)
    for _ in range(SKEWED_TRIALS):
        shares = generator.dirichlet([ALPHA] * SKEWED_SITES, rows.classes)
        sites = np.zeros_like(rows.labels)
        for patient in np.unique(rows.patients):
            is_own = rows.patients == patient
            site = generator.choice(SKEWED_SITES, p=shares[rows.labels[is_own][0]])
            sites[is_own] = site if patient % 3 else -1
        names = generator.permutation(np.unique(sites[sites >= 0]))
        own, *peers = (rows.select_rows(sites == name) for name in names)
        test = rows.select_rows(sites < 0)
        yield f"Dirichlet {ALPHA}", Trial(own, peers, test)


def score_head(head: LinearHead | None, temperature: float, test: SiteRows) -> float:
    """Return the mean AUROC of the classes, or the R^2 of a regression, in percent."""
    outputs = test.apply_head(head) / temperature
    if test.values is not None:
        return float(100 * (1 - np.square(outputs - test.values).mean() / test.values.var()))
    scores = log_softmax(outputs, 1) if test.classes > 2 else outputs - outputs[:, ::-1]
    aurocs = [
        compute_auroc(scores[test.labels == k, k], scores[test.labels != k, k])
        for k in range(test.classes)
    ]
    return float(100 * np.mean(aurocs))


def measure_balanced_accuracy(head: LinearHead | None, test: SiteRows) -> float:
    """Return the mean recall of the classes in percent, or NaN for a regression."""
    if test.values is not None:
        return np.nan
    predicted = test.apply_head(head).argmax(1)
    recalls = [np.mean(predicted[test.labels == k] == k) for k in range(test.classes)]
    return float(100 * np.mean(recalls))


def measure_log_loss(head: LinearHead | None, temperature: float, test: SiteRows) -> float:
    """Return the mean of the classes' log losses in nats."""
    losses = -log_softmax(test.apply_head(head) / temperature, 1)
    return float(np.mean([losses[test.labels == k, k].mean() for k in range(test.classes)]))


def score_trial(trial: Trial, site: SiteHead, shared: LinearHead | None) -> dict[str, float]:
    """Return the site head's gain over training alone, and the balanced accuracies."""
    head = site.head or shared
    temperature = site.temperature or 1.0
    alone = make_record(trial.own).make_ridge(Penalty()).fit_head()
    return {
        "gain": score_head(head, temperature, trial.test) - score_head(alone, 1.0, trial.test),
        "accuracy": measure_balanced_accuracy(head, trial.test),
        "shared_accuracy": measure_balanced_accuracy(shared, trial.test),
    }


def run_trial(trial: Trial) -> dict[str, float]:
    """Return the figures of `score_trial` and the CPU seconds, for exact records."""
    local = make_local_data(trial.own)
    records = [*map(make_record, trial.peers)]
    total = add_records([local.record, *records], [1.0] * (1 + len(records)))
    shared = total.make_ridge(Penalty()).fit_head()
    peers = {str(k): PeerStatistics(record) for k, record in enumerate(records)}
    start = time.process_time()
    site = fit_site_head(local, total, peers, Penalty())
    seconds = time.process_time() - start
    return score_trial(trial, site, shared) | {"seconds": seconds}


def run_private_trial(trial: Trial, projection: Projection, seed: int) -> dict[str, float]:
    """Return the same figures and the log loss, for a secure sum with the noise of one release.

    Exact trials have no log loss, because they lack the temperature that all sites choose together.
    """
    own = trial.own

    def fit_noisy_head(total: Floats) -> LinearHead:
        head = private.fit_shared_head(total, own.classes, projection.matrix.shape[1])
        return standardise_head(private.unproject_head(head, projection, own.embeddings), own)

    clipped = np.sum([sum_clipped(peer, projection) for peer in trial.peers], 0)
    noise = Privacy(epsilon=EPSILON).plan_release()[0]
    others = private.make_release(clipped, noise, np.random.default_rng(seed))
    shared = fit_noisy_head(others + np.append(sum_clipped(own, projection), 0.0))
    peer = fit_noisy_head(others)
    local = make_local_data(own)
    start = time.process_time()
    site = fit_private_site_head(local, Penalty(), shared, peer)
    seconds = time.process_time() - start
    loss = measure_log_loss(site.head or shared, site.temperature or 1.0, trial.test)
    return score_trial(trial, site, shared) | {"seconds": seconds, "loss": loss}


def list_cases(data: Mapping[str, Any]) -> dict[str, Iterator[tuple[str, Trial]]]:
    def read_rows(name: str, classes: int) -> SiteRows:
        embeddings, labels, patients = (data[f"{name}.{key}"] for key in ("x", "label", "patient"))
        return SiteRows(embeddings, labels, patients, None, classes)

    nodules = read_rows("lidc_nodules", 2)
    radiographs = read_rows("covid_xray", 3)
    scanners = data["lidc_nodules.scanner"]
    vendors = np.unique(data["lidc_nodules.site"], return_inverse=True)[1]
    sizes = np.log(data["lidc_nodules.diameter_mm"].astype(float))
    low, high = np.quantile(sizes, (0.3, 0.7))
    is_medium = (low < sizes) & (sizes < high)
    labels = np.where(np.isin(scanners, UNLIKE_SCANNERS), is_medium, nodules.labels)
    values = ((sizes - sizes.mean()) / sizes.std())[:, None]
    diameters = replace(nodules, labels=0 * labels, classes=REGRESSION, values=values)
    shifted = replace(diameters, values=values + vendors[:, None] / 2)
    findings = [
        nodules.labels == 1,
        sizes >= np.log(20),
        data["lidc_nodules.readers"] == "4",
        data["lidc_nodules.contrast"] == "1",
    ]
    return {
        "breast ultrasound": list_small_sites(
            read_rows("breast_us", 2), data["breast_us.site"], TRIALS
        ),
        "nodules": list_small_sites(nodules, scanners, TRIALS),
        "nodules, unlike labels": list_small_sites(
            replace(nodules, labels=labels), scanners, TRIALS
        ),
        "three classes, random sites": list_small_sites(
            radiographs, radiographs.patients % 4, FURTHER_TRIALS | {"4": 12}
        ),
        "four labels": list_labels_of_small_sites(nodules, scanners, findings),
        "diameter": list_small_sites(diameters, vendors, FURTHER_TRIALS),
        "diameter, offsets by vendor": list_small_sites(shifted, vendors, FURTHER_TRIALS),
        "two classes": list_skewed_sites(nodules),
        "three classes": list_skewed_sites(radiographs),
    }


def main() -> None:
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("features", help="the file that site_heads writes")
    data = np.load(options.parse_args().features)
    for case, trials in list_cases(data).items():
        for setting, trial in trials:
            print(json.dumps([f"{case}, {setting}", run_trial(trial)]), flush=True)
    cases = list_cases(data)
    for case, name in PRIVATE_CASES.items():
        projection = Projection(data[f"{name}.public_mean"], data[f"{name}.public_axes"])
        for seed, (setting, trial) in enumerate(cases[case]):
            figures = run_private_trial(trial, projection, seed)
            print(json.dumps([f"private, {case}, {setting}", figures]), flush=True)


if __name__ == "__main__":
    main()
