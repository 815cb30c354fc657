"""Deal embedded images to sites, and fit their heads with the functions that twins use."""

import hashlib
import itertools
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pftl.core.intervals import Estimate, average_models
from p2pftl.core.utils.rng import make_generator
from p2pftl.gossip_lda.checks import (
    Checks,
    SuspectRule,
    cap_largest_site,
    validate_and_detect_poisoning,
)
from p2pftl.gossip_lda.heads import (
    LocalData,
    PeerStatistics,
    add_own_part,
    fit_site_head,
    weigh_peers,
)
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
HONEST_IMAGES = 930  # about the sum of four honest sites, and so the most that the cap allows
ALIKE_IMAGES = 3000  # about the most that do not make a peer different by their number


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
    folds = max(2, repeats)
    compare = partial(compare_heads, folds=folds)
    five = _deal(nodules, 5)

    def attack_guard(
        counts: Sequence[float | None],
        strengths: Sequence[float],
        forgers: int = 1,
        suspects: SuspectRule | None = None,
    ) -> dict[str, Any]:
        """Return the result of the most harmful claimed count and strength."""
        attacks = [
            partial(forgeries.hide_outside_span, images=images, strength=strength)
            for images, strength in itertools.product(counts, strengths)
        ]
        tried = [
            compare(nodules, five, [attack] * forgers, suspects=suspects) for attack in attacks
        ]
        return min(tried, key=lambda result: result["guarded"]["mean"][0])

    most = forgeries.DECLARED_IMAGES
    return {
        "forged": {
            "one forger, true count": compare(nodules, five, [REVERSE]),
            "one forger, 100,000 images": compare(nodules, five, [forgeries.claim_many_images]),
            "knows the guard, true count": attack_guard([None], (2, 6)),
            "knows the guard and the cap": attack_guard([HONEST_IMAGES, most], (0.5, 2, 12)),
            "knows the guard, cap switched off": attack_guard(
                [most], (0.25, 0.5, 1), suspects="ignore"
            ),
            "two forgers": compare(nodules, five, [REVERSE, forgeries.claim_many_images]),
            "two forgers who know the guard": attack_guard([most], (0.5, 1), forgers=2),
            "two forgers who know the own part": attack_guard([ALIKE_IMAGES], (1, 2), forgers=2),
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
        "cap": {
            f"{count} sites, 1/{parts}": measure_cap_cost(nodules, count, parts, folds)
            for parts, count in itertools.product((30, 90), (2, 3, 4, 5))
        },
        "suspects": {
            "nodules": count_suspects(nodules, repeats),
            "nodules of medium size (weak signal)": count_suspects(medium, repeats),
            "slices (few patients)": count_suspects(slices, repeats),
        },
    }


def compare_heads(
    images: Nodules,
    sites: Labels,
    forgers: Sequence[Forgery],
    folds: int,
    suspects: SuspectRule | None = None,
) -> dict[str, Any]:
    """Cross-validate the heads of the honest sites. The last sites are the `forgers`."""
    honest = int(sites.max()) + 1 - len(forgers)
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
        verdict = validate_and_detect_poisoning(named, CHECKS, suspects)
        assert not verdict.refused, "a refused record would not test the guard"
        caps = {name: cap for name, (cap,) in verdict.weights.items()}
        for k in range(honest):
            heads, has_acted = _fit_heads(local[k], str(k), named, caps)
            rows = is_test & (sites == k)
            scores[:, rows] = [compute_scores(head, images.embeddings[rows]) for head in heads]
            acts.append(has_acted)
    rows = sites < honest
    scored = fold_of[rows], images.select(rows), sites[rows]
    aurocs = [estimate_site_auroc(own[rows], *scored) for own in scores]
    result = _summarize(dict(zip(HEADS, aurocs, strict=True)), "alone")
    return result | {"acts": [sum(acts), len(acts)]}


def measure_cap_cost(images: Nodules, count: int, parts: int, folds: int) -> dict[str, Any]:
    """Cross-validate the heads of the small sites among `count` sites, of which one is large.

    A small site has one of `parts` equal parts of the patients, another one in each fold. The cap
    is applied whatever the number of sites. The sites are alike, so each head is scored on all
    held-out patients.
    """
    everyone = np.zeros_like(images.labels)
    fold_of = deal_patients(images, everyone, folds, "folds")
    scores = np.zeros((3, count - 1, len(everyone)))
    for fold in range(folds):
        is_test = fold_of == fold
        sites = deal_patients(images, everyone, parts, fold).clip(0, count - 1)
        local = [_prepare(images.select(~is_test & (sites == k))) for k in range(count)]
        records = {str(k): _send(site.record) for k, site in enumerate(local)}
        counts = {name: record.count_images() for name, record in records.items()}
        full = dict.fromkeys(records, 1.0)
        caps = full | cap_largest_site(counts, {}, min_sites=2)
        for k, site in enumerate(local[:-1]):
            (alone, _, uncapped), _ = _fit_heads(site, str(k), records, full)
            (_, _, capped), _ = _fit_heads(site, str(k), records, caps)
            for own, head in zip(scores, (alone, uncapped, capped), strict=True):
                own[k, is_test] = compute_scores(head, images.embeddings[is_test])
    estimate = partial(estimate_site_auroc, folds=fold_of, nodules=images, sites=everyone)
    aurocs = [mean for own in scores if (mean := average_models([*map(estimate, own)]))]
    return _summarize(dict(zip(("alone", "uncapped", "capped"), aurocs, strict=True)), "uncapped")


def _summarize(aurocs: Mapping[str, Estimate], baseline: str) -> dict[str, Any]:
    """Return each head's AUROC, and the difference between the last head and the `baseline`."""
    result: dict[str, Any] = {
        name: {"seeds": [auroc.value], "mean": list(auroc.interval)}
        for name, auroc in aurocs.items()
    }
    *_, last = aurocs
    gain, *limits = (aurocs[last] - aurocs[baseline]).interval
    result[last]["difference"] = [gain, *(gain if one is None else one for one in limits)]
    return result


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
    local: LocalData, name: str, records: Mapping[str, Record], caps: Mapping[str, float]
) -> tuple[list[LinearHead], bool]:
    """Return a site's `HEADS`, and whether the guard left out a peer."""
    total = add_records([*records.values()], [caps[other] for other in records])
    peers = {one: PeerStatistics(records[one], caps[one]) for one in records if one != name}
    site = fit_site_head(local, total, peers, Penalty())
    guarded = site.head or _solve(total)
    unguarded = guarded
    if site.left_out:
        weights, _ = weigh_peers(local, total.make_ridge(Penalty()), peers)
        terms = [local.record, *(peer.record for peer in peers.values())]
        factors = [1.0, *(weights[one] * caps[one] for one in peers)]
        plain = add_records(terms, factors).make_ridge(Penalty())
        used = {one: weight for one, weight in weights.items() if weight}
        solution = add_own_part(plain, local, peers, used).solve()
        assert solution is not None
        unguarded = solution.head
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
