"""Run membership inference attacks on the class statistics that gossip_lda sends.

The statistics contain a sum of outer products of image features, under which the contributing
images have a low leverage (see `leverage`). A view is one such sum that a curious twin can obtain:

- "record": the statistics of a single twin, unless secure aggregation hides them;
- "sum": the total over all twins;
- "patient_added" and "patient_withdrawn": the difference between two versions.

For example, if a twin publishes statistics of 20 patients and later of 25, the difference holds the
statistics of just the 5 new patients. With differential privacy, a worst-case attacker who knows
all patients but one is simulated as well.

Releases are computed by the same learner code as in a run (see `senders`).
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice

import numpy as np

from p2pftl.core.utils.rng import make_generator
from p2pftl.experiments.audit.leverage import compute_log_leverage, compute_whitening_matrix
from p2pftl.experiments.audit.senders import AuditedTwin, Patients
from p2pftl.experiments.audit.statistics import AttackScores, Scores
from p2pftl.gossip_lda.private.estimator import PrivateEstimator
from p2pftl.learning.lda.projection import Floats
from p2pftl.learning.privacy.ledger import RowMask
from p2pftl.scenario.plan import Plan
from p2pftl.twin.secure_aggregation.masking import Roster, compute_noise_share, count_colluders
from p2pftl.twin.security.keys import KeyStore

INFORMED = "knows_all_others"
TRIALS = 8000
VERSIONS = 4  # version differences attacked per twin; each costs an eigendecomposition


@dataclass(frozen=True)
class TwinContribution:
    """The images that one twin put into a message, and the patients that an attacker tests.

    Attributes:
        rows: mask of the twin's images that are in the message
        members: patients in the message whom the attacker scores
        others: validation patients (non-members) whom the attacker scores
    """

    sender: AuditedTwin
    rows: RowMask
    members: Patients
    others: Patients


@dataclass(frozen=True)
class ObservedStatistics:
    """Feature statistics that an attacker sees in a message, or by subtracting two messages."""

    total: Floats
    parts: Sequence[TwinContribution]

    @property
    def patients(self) -> int:
        return sum(len(part.sender.list_patients(part.rows)) for part in self.parts)


def list_observed_statistics(
    plan: Plan, senders: Mapping[str, AuditedTwin]
) -> dict[str, list[ObservedStatistics]]:
    """Return the shared statistics that the attacker sees in each kind of privacy attack.

    Some attacks observe the change when a patient is added or withdrawn.
    """
    secure = plan.scenario.secure_aggregation
    names = list(senders)
    if len(names) < (secure.k if secure else 1):
        return {}
    firsts = {name: _make_first_part(sender) for name, sender in senders.items()}
    views = {
        "record": [] if secure else [_sum_releases(plan, {name: firsts[name]}) for name in names],
        "sum": [_sum_releases(plan, firsts)],
    }
    if not (secure or plan.scenario.privacy):
        return views | {
            attack: [view for one in senders.values() for view in _subtract_records(one, adds=adds)]
            for attack, adds in (("patient_added", True), ("patient_withdrawn", False))
        }
    # Released batches are never retracted, so a withdrawal changes nothing. Use the smallest
    # allowed groups of twins, because their sums leak the most.
    count = len(names) // (secure.k if secure else 1)
    rosters = [names[start::count] for start in range(count)]
    views["patient_added"] = [
        _sum_releases(plan, dict(zip(roster, parts, strict=True)), draw)
        for roster in rosters
        for draw, parts in enumerate(
            zip(*(_list_later_batches(senders[name]) for name in roster), strict=False), 1
        )
    ]
    return views


def attack_by_leverage(views: Sequence[ObservedStatistics]) -> list[AttackScores]:
    """Run a membership inference attack on shared statistics, using leverage scores.

    Scores are relative to the leverage under other patients' images, because an unusual image
    always has a high leverage.
    """
    outcomes = []
    for view in views:
        parts = [part for part in view.parts if len(part.members) and len(part.others)]
        if parts:
            whitening = compute_whitening_matrix(parts[0].sender.unpack_gram_matrix(view.total))
            outcomes += [_score_patients(part, whitening) for part in parts]
    return outcomes


def simulate_worst_case_membership_attack(
    plan: Plan, senders: Mapping[str, AuditedTwin]
) -> AttackScores:
    """Simulate a membership inference attacker who knows every patient except the target.

    The attacker subtracts all other patients and the colluders' noise. The remainder is noise, with
    or without the patient's vector. Its dot product with that vector is the likelihood ratio test.
    """
    shares = list(_compute_noise_shares(plan, list(senders)).values())
    colluders = _count_colluders(plan) if plan.scenario.secure_aggregation else len(shares)
    honest_share = sum(shares[: max(1, len(shares) - colluders)])
    # Attack the privacy unit with the largest contribution, which is the easiest to detect.
    sender, rows = max(
        (unit for sender in senders.values() for unit in _list_units(_seed_noise(sender))),
        key=lambda unit: float(np.linalg.norm(unit[0].compute_shared_statistics(unit[1], 0.0))),
    )
    vector = sender.compute_shared_statistics(rows, 0.0)
    nobody = np.zeros_like(rows)

    def score_trials(rows: RowMask, first: int) -> Scores:
        draws = range(first, TRIALS, 2)
        return np.array(
            [vector @ sender.compute_shared_statistics(rows, honest_share, draw) for draw in draws]
        )

    return AttackScores.join(score_trials(rows, 0), score_trials(nobody, 1))


def _score_patients(part: TwinContribution, whitening: Floats) -> AttackScores:
    sender = part.sender
    by_image = sender.usual_leverage - compute_log_leverage(sender.features, whitening)
    members = [by_image[sender.mask_patient_images(one) & part.rows].mean() for one in part.members]
    others = [by_image[sender.mask_patient_images(one)].mean() for one in part.others]
    return AttackScores.join(np.array(members), np.array(others))


def _make_first_part(sender: AuditedTwin) -> TwinContribution:
    rows = sender.with_new_ledger().select_images_to_release(sender.is_training)
    return TwinContribution(
        sender, rows, sender.list_patients(rows), sender.list_patients(~sender.is_training)
    )


def _sum_releases(
    plan: Plan, parts: Mapping[str, TwinContribution], draw: int = 0
) -> ObservedStatistics:
    """Sum the statistics that the twins send, rounded to float32 as in a message."""
    shares = _compute_noise_shares(plan, list(parts))
    total = sum(
        part.sender.compute_shared_statistics(part.rows, shares[name], draw)
        for name, part in parts.items()
    )
    return ObservedStatistics(
        np.asarray(total, np.float32).astype(np.float64), list(parts.values())
    )


def _compute_noise_shares(plan: Plan, names: Sequence[str]) -> dict[str, float]:
    if not plan.scenario.secure_aggregation:
        return dict.fromkeys(names, 1.0)
    roster = Roster(tuple((name, 0) for name in sorted(names)))
    ring = KeyStore.generate(names).ring
    return {name: compute_noise_share(roster, name, ring, _count_colluders(plan)) for name in names}


def _count_colluders(plan: Plan) -> int:
    return count_colluders(len(plan.topology.names))


def _subtract_records(sender: AuditedTwin, *, adds: bool) -> Iterator[ObservedStatistics]:
    """Yield the changes in a twin's exact statistics as patients are added or withdrawn."""

    def list_differences() -> Iterator[tuple[RowMask, Floats]]:
        twin = sender.with_new_ledger()
        offers = _list_offers(sender, adds=adds)
        before = twin.select_images_to_release(next(offers))
        for after in map(twin.select_images_to_release, offers):
            if before.any() and (before != after).any():
                yield (
                    before != after,
                    twin.compute_shared_statistics(after, 1.0)
                    - twin.compute_shared_statistics(before, 1.0),
                )
            before = after

    for number, (rows, difference) in enumerate(islice(list_differences(), VERSIONS)):
        yield ObservedStatistics(difference, [_make_later_part(sender, rows, number)])


def _list_later_batches(sender: AuditedTwin) -> list[TwinContribution]:
    """Simulate arriving patients, and return a twin's later batches of shared statistics."""
    twin = sender.with_new_ledger()
    released = np.zeros_like(sender.is_training)
    batches = []
    for offered in _list_offers(sender, adds=True):
        if (rows := twin.select_images_to_release(offered, released)).any():
            batches.append(rows)
            released = released | rows
        if len(batches) > VERSIONS:
            break
    return [_make_later_part(sender, rows, number) for number, rows in enumerate(batches[1:])]


def _list_offers(sender: AuditedTwin, *, adds: bool) -> Iterator[RowMask]:
    """Yield masks of the available training images as patients are added or removed.

    With `adds`, the set grows from half of the patients to all. Otherwise it shrinks from all.
    """
    order = _shuffle(sender, sender.is_training)
    counts = range(len(order) // 2, len(order) + 1) if adds else range(len(order), 0, -1)
    return (sender.mask_patient_images(order[:count]) for count in counts)


def _make_later_part(sender: AuditedTwin, rows: RowMask, number: int) -> TwinContribution:
    """Choose equally many training and held-out patients for an attack on updated statistics.

    Each difference `number` uses different non-members.
    """
    members = _shuffle(sender, rows)
    others = _shuffle(sender, ~sender.is_training)
    others = others[number::VERSIONS][: len(members)]
    return TwinContribution(sender, rows, members[: len(others)], others)


def _shuffle(sender: AuditedTwin, rows: RowMask) -> Patients:
    generator = make_generator(0, "audit", "patients", sender.estimator.name)
    return generator.permutation(sender.list_patients(rows))


def _seed_noise(sender: AuditedTwin) -> AuditedTwin:
    """Return a copy of an audited twin that uses fast, seeded differential privacy noise.

    The secure sampler is too slow for an audit: it needs 0.2 s per release.
    """
    estimator = sender.estimator
    assert isinstance(estimator, PrivateEstimator)
    privacy = replace(estimator.privacy, randomness="seed")
    return replace(sender, estimator=replace(estimator, privacy=privacy))


def _list_units(sender: AuditedTwin) -> Iterator[tuple[AuditedTwin, RowMask]]:
    """Yield (twin, image mask) for each patient or image that differential privacy protects."""
    assert isinstance(sender.estimator, PrivateEstimator)
    by_image = sender.estimator.privacy.unit == "image"
    owners = np.arange(len(sender.cohort)) if by_image else sender.cohort.get_patients()
    return ((sender, owners == owner) for owner in np.unique(owners[sender.is_training]))
