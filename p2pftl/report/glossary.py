"""Glossary of the HTML pages; each section explains the terms that it uses."""

from __future__ import annotations

from collections.abc import Iterable

from p2pftl.metrics import Metric
from p2pftl.report.html import escape_text, make_tag

TERMS = {
    "twin": "the program beside one CT scanner; it keeps that scanner's images and trains a model",
    "round": "local training on a twin's own images, then a merge with the models received",
    "study": "the images of one examination of a patient",
    "synthetic CT": "computed images, of no real patient",
    "ggo": "ground-glass opacity, a haze in the lung",
    "cloud": "a server that all twins can reach; fedavg averages their models",
    "95 % interval": "the range of values that agree with the results, given their scatter",
    "95 % CI": "confidence interval, the values that agree with a test of so many patients",
    "sensitivity": "share of the cases of a class that are found",
    "specificity": "share of the cases without it that raise no false alarm",
    "PPV": "positive predictive value, the share of the alarms that are right",
    "NPV": "negative predictive value, the share of the all-clears that are right",
    "Brier score": "mean squared error of the probabilities; 0 at best",
    "Youden's index": "sensitivity plus specificity minus 1",
    "topology": "who is whose neighbour",
    "virtual time": "the simulated clock of twins and links; wall time is what the run really took",
    "elapsed time": "real time since the first round began",
    "message": "what one participant sends to another, such as a model update",
    "local-only baseline": "the same run, but every twin trains on its own and exchanges nothing",
    "margin": "how much better the twins are than the local-only baseline",
    "validation": "a twin's own images that it does not train on",
    "training loss": "the error that training lowers",
    "edge": "a link between two neighbours",
    "diameter": "the most edges that a shortest path between two twins takes",
    "degree": "number of neighbours",
    "mixing": "the rule for the weights of neighbours in a merge",
    "spectral gap": "how fast merging makes the models agree, from 0 (never) to 1 (at once)",
    "consensus distance": "mean squared distance of the twins' shared parameters from their mean",
    "phantom": "a water cylinder that is scanned to check the scanner",
    "baseline": "a scanner's normal values, from its first phantoms",
    "quarantined": "the scanner failed its checks, and its images are in doubt",
    "quality": "what a twin tells its neighbours of its scanner, from 0 (bad) to 1",
    "health": "state of a part of the scanner, from 0 (bad) to 1",
    "withheld": "updates that a twin did not send",
    "codec": "how parameters are packed into a message",
    "header": "what a message holds besides the parameters, its payload",
    "refused": "arrived, but was not used",
    "update filter": "a coarse check that keeps huge, inverted and outlying models out of a merge",
    "DP-SGD": "training that limits each patient's say in a step (clip), and adds noise",
    "epsilon": "how much a model can tell of one patient; smaller is more private",
    "delta": "the probability that this promise fails",
    "noise": "its standard deviation, as a multiple of clip",
    "in a step": "the share that is drawn for one step of training",
    "membership inference": "telling from a model whether it was trained on a patient",
    "shadow model": "trained by the attacker, on patients that it knows",
    "AUC": "how well an attack tells members from others, 0.5 for guessing and 1 for a full leak",
    "TPR at 1 % FPR": "the share of members found while 1 % of the others are taken for members",
    "shard": "the images of one twin",
    "kernel": "filter of the reconstruction",
    "kVp": "tube voltage",
    "dose": "factor on the tube's mAs",
    "HU": "Hounsfield units; water has 0",
    "speed": "of the twin's computer, 1 is nominal",
    "seed": "the number from which all random choices follow",
    "digest": "a checksum of what happened in the run",
    "executor": "where the twins were computed, in Ray or in one process",
    "device day": "a day in the life of the simulated scanner",
    "CUSUM": "sum of the daily deviations up or down; beyond h it shows a slow drift",
    "EWMA": "moving average in which recent days count most",
    "ring index": "strength of ring artefacts, which uneven detector channels cause",
    "MTF50": "sharpness, as the spatial frequency at which half of the contrast is left",
    "DLP": "dose-length product, the dose of a whole exam",
    "CTDIvol": "dose of a scan, as measured in a standard head or body phantom",
    "p10, p50, p90": "the days within which 10, 50 and 90 % of such tubes fail",
    "waits": "above this heat the scanner pauses to cool",
    "normalisation and head": "the layers that scale a network's features, and its last layer",
    "secure aggregation": "a twin learns the sum of its neighbours' models, and no single one",
    "attacker": "a Byzantine twin, which sends false models or messages",
    "gate": "a twin's test of each update before it merges",
    "variant": "the scenario with some settings changed",
    "bounds": "the local-only baseline, and pooled training with all studies in one place",
    "p": "how often chance alone gives a difference this large; below 0.05 it is significant",
    "Holm's method": "raises p, because one of several tests is easily significant by chance",
    "undecided": "no difference is shown; there may still be one",
    "optimizer step": "one update of a model from one batch of images",
}
METRIC_TERMS = {
    "accuracy": "share of the answers that are right",
    "auroc": "area under the ROC curve, 0.5 for guessing and 1 at best",
    "f1": "harmonic mean of precision and recall",
    "precision": "share of the answers for a class that are right",
    "recall": "share of the cases of a class that are found",
    "dice": "overlap of the predicted and the true structure, from 0 to 1",
    "mae": "mean distance of the answers from the true values",
    "rmse": "root of the mean squared error",
    "average_precision": "area under the curve of precision over recall",
}
CROSS_ENTROPY = "grows with answers that are wrong and sure; 0 at best"


def explain_metric(metric: Metric) -> str:
    """Say what a metric means, as far as METRIC_TERMS and its description do it."""
    # the key "loss" means something else in each task
    term = CROSS_ENTROPY if metric.title == "cross-entropy" else METRIC_TERMS.get(metric.key)
    return "; ".join(filter(None, (term, metric.description))).rstrip(".")


def render_terms(*words: str, metrics: Iterable[Metric] = ()) -> str:
    """Render a paragraph that explains words, or "" if there are none.

    Args:
        words: keys of TERMS
        metrics: explained as far as their meaning is known
    """
    meanings = {word: TERMS[word] for word in words}
    meanings |= {metric.title: text for metric in metrics if (text := explain_metric(metric))}
    entries = [
        make_tag("dfn", escape_text(word)) + escape_text(f": {meaning}.")
        for word, meaning in meanings.items()
    ]
    return make_tag("p", " ".join(entries), class_="terms") if entries else ""
