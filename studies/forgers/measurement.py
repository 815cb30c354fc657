"""Deal embedded images to sites, and fit their heads with the functions that twins use."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core.utils.rng import make_generator
from p2pftl.gossip_lda.checks import Checks, validate_and_detect_poisoning
from p2pftl.gossip_lda.heads import LocalData, PeerStatistics, fit_site_head, weigh_peers
from p2pftl.gossip_lda.record import FactorRecord, Record, RecordFormat, add_records
from p2pftl.learning.lda.ridge import LinearHead, Penalty
from p2pftl.learning.lda.site_rows import Labels, SiteRows
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import Plan, compile_plan
from p2pftl.scenario.pretraining import pin_pretrained_model
from studies.forgers import forgeries
from studies.forgers.forgeries import Forgery
from studies.joining.cohorts import UNLIKE_SCANNERS
from studies.privacy.folds import deal_patients, estimate_site_auroc
from studies.privacy.heads import Nodules, compute_scores
from studies.privacy.measurement import embed_nodules
from studies.study import Results
from studies.tables import read_manifest

CHECKS = Checks(shrink=None, is_normalised=True, max_images={})
HEADS = ("alone", "unguarded", "guarded")
REVERSE = forgeries.move_positive_mean
VALIDATION_PARTS = 8  # one of them is for validation


def measure(scenarios: Path, repeats: int) -> Results:
    """Return the results of the study, with `repeats` folds, but at least two."""
    plan = _compile(scenarios / "nodules.yaml")
    nodules = embed_nodules(plan)
    slices = embed_nodules(_compile(scenarios / "slices.yaml"))
    names = [sample.scanner for sample in plan.catalogue.samples]
    scanners = np.unique(names, return_inverse=True)[1]
    medium = replace(nodules, labels=_label_medium_sizes(plan, scenarios.parent / "data"))
    is_unlike = np.isin(names, UNLIKE_SCANNERS)
    unlike = replace(nodules, labels=np.where(is_unlike, medium.labels, nodules.labels))
    compare = partial(compare_heads, folds=max(2, repeats))
    five = _deal(nodules, 5)

    def attack_guard(images: float | None, strengths: Sequence[float]) -> dict[str, Any]:
        """Return the result of the most harmful strength."""
        forge = partial(forgeries.hide_outside_span, images=images)
        tried = [compare(nodules, five, [partial(forge, strength=one)]) for one in strengths]
        return min(tried, key=lambda result: result["guarded"]["mean"][0])

    return {
        "forged": {
            "one forger, true count": compare(nodules, five, [REVERSE]),
            "one forger, 100,000 images": compare(nodules, five, [forgeries.claim_many_images]),
            "knows the guard, true count": attack_guard(None, (2, 6)),
            "knows the guard, 100,000 images": attack_guard(
                forgeries.DECLARED_IMAGES, (0.25, 0.5, 1)
            ),
            "two forgers": compare(nodules, five, [REVERSE, forgeries.claim_many_images]),
            "slices, one forger": compare(slices, _deal(slices, 5), [forgeries.claim_many_images]),
        },
        "honest": {
            "five random sites": compare(nodules, five, []),
            "30 random sites": compare(nodules, _deal(nodules, 30), []),
            "one large and six small sites": compare(nodules, _deal(nodules, 30).clip(0, 6), []),
            "nine scanners": compare(nodules, scanners, []),
            "nine scanners, unlike labels": compare(unlike, scanners, []),
            "slices, five random sites": compare(slices, _deal(slices, 5), []),
        },
        "suspects": {
            "nodules": count_suspects(nodules, repeats),
            "nodules of medium size (weak signal)": count_suspects(medium, repeats),
            "slices (few patients)": count_suspects(slices, repeats),
        },
    }


def compare_heads(
    images: Nodules, sites: Labels, forgers: Sequence[Forgery], folds: int
) -> dict[str, Any]:
    """Cross-validate the heads of the honest sites. The last sites are the `forgers`."""
    honest = sites.max() + 1 - len(forgers)
    fold_of = deal_patients(images, sites, folds, "folds")
    scores = np.zeros((len(HEADS), len(sites)))
    acts = []
    for fold in range(folds):
        is_test = fold_of == fold
        local = [_prepare(images.select(~is_test & (sites == k))) for k in np.unique(sites)]
        records = [_send(site.record) for site in local]
        known = [record.factor for record in records[:honest]]
        for k, forge in enumerate(forgers, honest):
            records[k] = _send(forge(records[k].factor, known))
        named = {str(k): record for k, record in enumerate(records)}
        accepted = validate_and_detect_poisoning(named, CHECKS, None).weights
        assert len(accepted) == len(records), "a refused record would not test the guard"
        total = add_records(records, [1.0] * len(records))
        for k in range(honest):
            peers = {name: PeerStatistics(named[name]) for name in accepted if name != str(k)}
            heads, has_acted = _fit_heads(local[k], total, peers)
            rows = is_test & (sites == k)
            scores[:, rows] = [compute_scores(head, images.embeddings[rows]) for head in heads]
            acts.append(has_acted)
    rows = sites < honest
    scored = fold_of[rows], images.select(rows), sites[rows]
    aurocs = [estimate_site_auroc(own[rows], *scored) for own in scores]
    result: dict[str, Any] = {
        name: {"seeds": [auroc.value], "mean": list(auroc.interval)}
        for name, auroc in zip(HEADS, aurocs, strict=True)
    }
    gain, *limits = (aurocs[-1] - aurocs[0]).interval
    result["guarded"]["difference"] = [gain, *(gain if one is None else one for one in limits)]
    return result | {"acts": [sum(acts), len(acts)]}


def count_suspects(images: Nodules, repeats: int) -> dict[str, list[int]]:
    """Count how often federations of 4 to 9 random sites name a suspect, rightly and wrongly."""
    named: dict[str, list[bool]] = {"honest": [], "reversed": []}
    for count in (4, 5, 6, 9):
        for repeat in range(repeats):
            generator = make_generator(0, "suspects", count, repeat)
            sites = generator.permutation(images.patients.max() + 1)[images.patients] % count
            cohorts = [images.select(sites == k) for k in range(count)]
            records = {str(k): _send(_prepare(own).record) for k, own in enumerate(cohorts)}
            found = validate_and_detect_poisoning(records, CHECKS, "name").suspects
            named["honest"].append(bool(found))
            records["0"] = _send(_prepare(replace(cohorts[0], labels=1 - cohorts[0].labels)).record)
            found = validate_and_detect_poisoning(records, CHECKS, "name").suspects
            named["reversed"].append(found == ("0",))
    return {key: [sum(values), len(values)] for key, values in named.items()}


def _fit_heads(
    local: LocalData, total: Record, peers: Mapping[str, PeerStatistics]
) -> tuple[list[LinearHead], bool]:
    """Return a site's `HEADS`, and whether the guard left out a peer."""
    site = fit_site_head(local, total, peers, Penalty())
    guarded = site.head or _solve(total)
    unguarded = guarded
    if site.left_out:
        weights, _ = weigh_peers(local, total.make_ridge(Penalty()), peers)
        records = [local.record, *(peer.record for peer in peers.values())]
        unguarded = _solve(add_records(records, [1.0, *weights.values()]))
    return [_solve(local.record), unguarded, guarded], bool(site.left_out)


def _solve(record: Record) -> LinearHead:
    head = record.make_ridge(Penalty()).fit_head()
    assert head is not None
    return head


def _prepare(images: Nodules) -> LocalData:
    rows = SiteRows(images.embeddings, images.labels, images.patients, None, 2)
    is_validation = _deal(images, VALIDATION_PARTS) == 0
    train = rows.select_rows(~is_validation)
    is_fitted = train.mask_usable_rows()
    record = FactorRecord.from_rows((train, is_fitted))
    return LocalData(train, rows.select_rows(is_validation), is_fitted, record)


def _send(record: FactorRecord) -> FactorRecord:
    """Return a record as the other sites receive it."""
    record_format = RecordFormat("classes", 2, record.factor.width)
    body = record_format.encode_factors(record)
    return record_format.decode_factors(body, hashlib.sha256(body.data).digest())


def _deal(images: Nodules, sites: int) -> Labels:
    images = replace(images, patients=np.unique(images.patients, return_inverse=True)[1])
    return deal_patients(images, np.zeros_like(images.labels), sites, "sites")


def _compile(file: Path) -> Plan:
    return compile_plan(pin_pretrained_model(load_scenario(file)))


def _label_medium_sizes(plan: Plan, data: Path) -> Labels:
    """Return the labels of the unlike scanners in the study `joining`."""
    lines = read_manifest(data / "lidc_nodules")
    by_file = {Path(line["file"]).name: float(line["diameter_mm"]) for line in lines}
    diameters = np.array([by_file[Path(sample.file).name] for sample in plan.catalogue.samples])
    low, high = np.quantile(diameters, (0.3, 0.7))
    return np.asarray((low < diameters) & (diameters < high), np.int64)
