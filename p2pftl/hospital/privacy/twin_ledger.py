"""Charge one twin's releases in one federation to the privacy ledger of its site.

A hospital can join many federations with the same patients, and two of its twins can have a patient
in common. Privacy losses add up, so a guarantee for a single run does not protect a patient. The
site therefore keeps one ledger for all twins and federations, and refuses any release that would
take a patient over budget.

Terms:

- A *release* is information computed from patients that leaves the site. It costs each of these
  patients an (epsilon, delta). Without patient-level differential privacy, epsilon is infinite.
- A *charge* records that a patient is in a release. Patients are recognised by keyed hashes of
  their IDs and images, see `patients.py`.
- The *budget* limits the total of each patient's charges (`limits.max_epsilon` and
  `limits.max_delta`), see `composition.py`.
- A *batch* is a set of patients whose class statistics are released together, once. It is not a
  minibatch.

The ledger is used in three ways:

1. Training, such as DP-SGD. `charge_training_patients` charges the whole planned epsilon in
   advance, separately for each twin. If any patient lacks the budget, the run is refused. After the
   last round, `refund_unspent_epsilon` lowers the charge to the epsilon actually spent.
2. Batches of noisy or securely summed statistics. `mask_unreleased_images` skips patients who lack
   the budget or are already in a batch of this federation, and `charge_privacy_budget` charges the
   chosen patients. The batches are disjoint, so a patient pays once per federation (parallel
   composition).
3. Statistics without noise. `select_images_for_noiseless_sharing` records which patients were
   released together, so that subtracting two versions cannot isolate fewer than `min_patients`
   patients.

Example: a site with a budget of epsilon 8 runs three twins. Twin A has the patients P and Q, twin B
has Q and R, and twin C has S. The table shows each patient's total epsilon, where the
batches are composed at their own delta of 1e-5.

    federation                         P     Q     R     S
    1: DP-SGD, planned epsilon 3       3     6     3     3     A and B both train on Q
       settled at epsilon 2.5          2.5   5     2.5   2.5
    2: batches, epsilon 2              4.5   7     4.5   4.5   only one twin releases Q
    3: batches, epsilon 2              5.4   7.9   5.4   5.4   two batches cost 2.9 together
    4: DP-SGD, planned epsilon 1       5.4   7.9   5.4   5.4   refused: Q would pay 1 + 1 more

Invariants:

- A charge is on disk before the release leaves the site. A crash can waste budget, but cannot hide
  spending.
- The budget check and the charge are one locked transaction, so two twins cannot both spend the
  same remaining budget.
- That transaction also checks for withdrawals, a decline and an unconfirmed restore.
- A patient who is removed from the data stays charged. Only `refund_unspent_epsilon` lowers a cost.
- The stored number of DP-SGD steps never decreases, and all steps of a release have the same
  sampling rate and noise.

References:

- Basic composition: Dwork and Roth, "The Algorithmic Foundations of Differential Privacy" (2014),
  Theorem 3.16, https://doi.org/10.1561/0400000042
- Parallel composition: McSherry, "Privacy Integrated Queries" (2009),
  https://doi.org/10.1145/1559845.1559850
"""

import json
import math
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import compress

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.class_names import simplify_spelling
from p2pftl.data.cohort import Catalogue, Cohort, SampleIdentity, Shard
from p2pftl.hospital.ledger.exclusions import count_exclusions, mask_excluded_samples
from p2pftl.hospital.ledger.ledger_file import Transaction, open_transaction, read_decisions
from p2pftl.hospital.ledger.restore_hold import hold_releases, make_hold_error, read_hold_reason
from p2pftl.hospital.membership.site import SITE_FILE, Site
from p2pftl.hospital.privacy import aliases
from p2pftl.hospital.privacy.composition import (
    ReleaseCost,
    fits_budget,
    read_patient_costs,
    read_release_costs,
)
from p2pftl.hospital.privacy.patients import (
    assign_patient_numbers,
    check_one_key_per_name,
    compute_keyed_hash,
    find_privacy_charges,
    register_batch,
)
from p2pftl.hospital.privacy.sealed_cohort import CohortSealTracker
from p2pftl.learning.privacy.ledger import ReleaseLedger, RowMask, make_candidate_image
from p2pftl.learning.privacy.patient_groups import (
    PatientGroup,
    ReleasedPatient,
    ReleaseSelection,
    select_groups,
)


@dataclass(frozen=True)
class PrivacyCharge:
    """The privacy cost (epsilon, delta) charged to each training patient for one federation.

    Attributes:
        federation: the federation's fingerprint
        classes: names of the labels
        epsilon: maximum epsilon, including the allowance for crashes. It is inf without
            patient-level differential privacy.
        is_batched: whether each patient is charged once by `charge_privacy_budget`, instead of
            before training
        mechanism: sampling rate and noise of DP-SGD, "" without it
        batch_epsilon: epsilon of one noisy batch, even if the privacy unit is not the patient. None
            if no noisy batches are released.
    """

    federation: str
    classes: tuple[str, ...]
    epsilon: float = math.inf
    delta: float = 0.0
    is_batched: bool = False
    mechanism: str = ""
    batch_epsilon: float | None = None

    @property
    def cost(self) -> ReleaseCost:
        """The cost for each patient. Only noisy batches compose as Gaussian releases."""
        return ReleaseCost(self.epsilon, self.delta, self.is_batched and self.delta > 0)


@dataclass(frozen=True)
class TrainingPatients:
    """The patient key and the identifying hashes of each training sample of a twin."""

    keys: Sequence[object] = ()
    identities: Sequence[SampleIdentity] = ()

    @classmethod
    def from_shard(cls, catalogue: Catalogue, shard: Shard) -> TrainingPatients:
        """Return the patients in one twin's training split."""
        identities = catalogue.map_identities()
        return cls([s.patient for s in shard.train], [identities[s] for s in shard.train])

    @classmethod
    def from_cohort(cls, cohort: Cohort) -> TrainingPatients:
        """Return the patients of a loaded dataset, which must include patient identities."""
        if len(cohort.identities) != len(cohort):
            raise ValueError(
                "the cohort has no identities for its samples; use ParticipantFactory.read_cohorts"
            )
        return cls(cohort.get_patients().tolist(), cohort.identities)


class TwinLedger(ReleaseLedger):
    """One twin's interface to the site's privacy ledger.

    Methods that access the ledger can raise any error of `open_transaction`.

    Attributes:
        unbooked: the patients that the next `charge_training_patients` will charge, or None if they
            are already charged
        notes: lines for the operator that have not been shown yet
        seal: the operator's seal, without which no batch is released. None if none is needed.
        samples: the data that the twin has loaded, see `track_samples`
    """

    def __init__(
        self,
        site: Site,
        release: PrivacyCharge,
        training: TrainingPatients,
        twin: str,
        seal: CohortSealTracker | None = None,
    ) -> None:
        self.seal = seal
        self.samples: tuple[Catalogue, Shard] | None = None
        self._checked_exclusions = 0  # so many are known not to concern `samples`
        self._reviewed_at: int | None = None  # the ledger's serial number at `review_seal`
        self._site = site
        self._release = release
        self._twin = twin
        self.unbooked: TrainingPatients | None = training
        self.notes: deque[str] = deque()
        self._last_notes: dict[str, str] = {}  # by subject
        self._waiting = 0  # number of eligible patients who are not in a batch yet
        self._own_name = f"{release.federation} {twin}"
        # A patient shared by two twins is in only one batch, but in both twins' training. So
        # batches are charged per federation, and training per twin.
        self._name = release.federation if release.is_batched else self._own_name

    # ------------------------------------------------------------------ the operator's decisions

    @property
    def is_batched(self) -> bool:
        """Whether every release passes `charge_privacy_budget`."""
        return self._release.is_batched

    def track_samples(self, catalogue: Catalogue, shard: Shard) -> None:
        """Note the data that the twin has loaded, to charge them and to notice withdrawals."""
        self.samples = catalogue, shard
        self.unbooked = TrainingPatients.from_shard(catalogue, shard)
        self._checked_exclusions = 0
        self._reviewed_at = None

    def has_excluded_samples(self) -> bool:
        """Return whether any of the loaded samples has been withdrawn or recalled since.

        Raises:
            P2pftlError: E655 if the site was restored, E306 if DP-SGD would use an image that was
                withdrawn under another ID
        """
        with open_transaction(self._site) as ledger:
            if reason := read_hold_reason(self._site):
                raise make_hold_error(self._site, reason)
            count = count_exclusions(ledger)
            if self.samples is None or count == self._checked_exclusions:
                return False
            catalogue, _ = self.samples
            patients = [sample.patient for sample in catalogue.samples]
            loaded = self._site, ledger, patients, catalogue.identities
            if any(mask_excluded_samples(*loaded, by_image=not self._release.delta)):
                return True
            if not self.is_batched and aliases.find_withdrawn_copies(*loaded):
                raise aliases.make_withdrawn_copy_error()
        self._checked_exclusions = count
        return False

    def review_seal(self) -> None:
        """Suspend the seal for as long as a patient who could be released is an alias."""
        if self.seal is None or self.samples is None:
            return
        catalogue, shard = self.samples
        if self._site.config.limits.share_scores:
            shard = replace(shard, train=shard.train + shard.test)
        with open_transaction(self._site) as ledger:
            ((serial,),) = ledger.query("SELECT max(serial) FROM history")
            if serial == self._reviewed_at:
                return
            has_alias = self._has_alias(ledger, TrainingPatients.from_shard(catalogue, shard))
        self._reviewed_at = serial
        if has_alias and not self.seal.is_suspended:
            self.notes.append(
                f"{self._twin} releases nothing while an image has two patient IDs;"
                " p2pftl site seal says what to do"
            )
        self.seal.is_suspended = has_alias

    def _has_alias(self, ledger: Transaction, training: TrainingPatients) -> bool:
        """Return whether the sealed cohort has an alias that has not paid under its own ID."""
        is_declined = self._release.federation in ledger.read_decisions("declined")
        if self.seal is None or not self._release.delta or is_declined:
            return False
        cohort = self._site, ledger, training.keys, training.identities
        rows = aliases.find_withdrawn_copies(*cohort) + aliases.find_shared_images(*cohort)
        if not rows:
            return False
        names = [replace(one, images=()) for one in training.identities]
        charges = find_privacy_charges(ledger, self._site.secret, training.keys, names)
        return any(self._name not in charges[training.keys[row]] for row in rows)

    def allows_release(self) -> bool:
        with open_transaction(self._site) as ledger:
            return self._is_permitted(ledger) and not self._may_have_forgotten(ledger)

    def has_lost_release(self) -> bool:
        return self._release.federation in read_decisions(self._site, "lost release")

    def record_lost_release(self) -> int:
        """Charge the unbooked patients for a release that a restore has lost, and count them.

        The budget is not checked, because the release has happened. A patient who has already paid
        for this federation pays nothing.
        """
        assert self.unbooked is not None
        with open_transaction(self._site) as ledger:
            patients = {*self._recognise(ledger, self.unbooked)}
            mechanism, _ = self._read_progress(ledger)
            self._charge(ledger, patients, mechanism)
            if self.is_batched:
                self._mark_as_released(ledger)
                ledger.write_decisions("lost release", {self._release.federation: ""})
            ledger.commit()
        return len(patients)

    def hold_for_unknown_release(self) -> UsageError:
        """Hold all releases because the members know of a lost one, and return the E655 error."""
        reason = (
            f"the members know of a release by {self._twin} that the restored ledger lacks, and"
            " that must be entered with --released EXPERIMENT"
        )
        with open_transaction(self._site):
            hold_releases(self._site, reason)
        return make_hold_error(self._site, reason)

    def _is_permitted(self, ledger: Transaction) -> bool:
        is_sealed = self.seal is None or self.seal.in_use is not None
        return is_sealed and self._release.federation not in ledger.read_decisions("declined")

    def _may_have_forgotten(self, ledger: Transaction) -> bool:
        """Return whether the twin may have sent noise or masks that it no longer knows of."""
        is_lost = self._release.federation in ledger.read_decisions("lost release")
        return is_lost or bool(read_hold_reason(self._site))

    def _mask_excluded(self, ledger: Transaction, training: TrainingPatients) -> RowMask:
        flags = mask_excluded_samples(self._site, ledger, training.keys, training.identities)
        return np.array(flags, np.bool_)

    # ------------------------------------------------------------------ private batches

    def is_cohort_current(self) -> bool:
        return self.seal is None or self.seal.is_current()

    def mask_unreleased_images(self, cohort: Cohort) -> RowMask:
        if not self.allows_release():
            self._waiting = 0
            return np.zeros(len(cohort), np.bool_)
        training = TrainingPatients.from_cohort(cohort)
        with open_transaction(self._site) as ledger:
            if self._has_alias(ledger, training):
                return np.zeros(len(cohort), np.bool_)
            released, exhausted = self._find_ineligible(ledger, training)
            withdrawn = set(compress(training.keys, self._mask_excluded(ledger, training)))
        self._note_held_back({"without enough privacy budget left": len(exhausted)})
        eligible = set(training.keys) - released - exhausted - withdrawn
        self._waiting = len(eligible)
        return np.array([patient in eligible for patient in training.keys], np.bool_)

    def mask_released_images(self, cohort: Cohort) -> RowMask:
        training = TrainingPatients.from_cohort(cohort)
        with open_transaction(self._site) as ledger:
            released, _ = self._find_ineligible(ledger, training)
        return np.array([patient in released for patient in training.keys], np.bool_)

    def charge_privacy_budget(self, cohort: Cohort, rows: RowMask, state: bytes) -> bool:
        training = TrainingPatients.from_cohort(cohort)
        chosen = {training.keys[int(row)] for row in np.flatnonzero(rows)}
        with open_transaction(self._site) as ledger:
            if self._may_have_forgotten(ledger) or (chosen and not self._is_permitted(ledger)):
                return False
            if self._mask_excluded(ledger, training)[rows].any():
                return False
            if chosen and self._has_alias(ledger, training):
                return False
            # Check again under the lock: another twin may have charged these patients meanwhile.
            released, exhausted = self._find_ineligible(ledger, training)
            if chosen & (released | exhausted):
                return False
            self._check_keys(training)
            secret = self._site.secret
            self._charge(
                ledger, register_batch(ledger, secret, training.keys, training.identities, chosen)
            )
            self._store_state(ledger, state)
            self._mark_as_released(ledger)
            ledger.commit()
        self._waiting -= len(chosen)
        return True

    def report_waiting_patients(self, reason: str) -> None:
        """Queue a notice that counts the patients whose statistics are waiting to be shared."""
        self._note_held_back({reason: self._waiting})

    def read_statistics_epsilon(self) -> float | None:
        """Return the per-patient epsilon of the shared noisy statistics, or None if none exist."""
        if self._release.batch_epsilon is None:
            return None
        with open_transaction(self._site) as ledger:
            sql = "SELECT 1 FROM states WHERE twin = ? AND has_released"
            has_booked = ledger.query(sql, self._own_name)
        return self._release.batch_epsilon if has_booked else None

    def write_state(self, state: bytes) -> None:
        with open_transaction(self._site) as ledger:
            self._store_state(ledger, state)
            ledger.commit()

    def read_state(self) -> bytes:
        with open_transaction(self._site) as ledger:
            rows = ledger.query("SELECT state FROM states WHERE twin = ?", self._own_name)
        return bytes(rows[0][0]) if rows else b""

    # ------------------------------------------------------------------ statistics without noise

    def select_images_for_noiseless_sharing(
        self, cohort: Cohort, allowed: RowMask, min_patients: int
    ) -> RowMask:
        rows = np.flatnonzero(allowed)
        key = self._site.secret
        classes = [simplify_spelling(name) for name in self._release.classes]
        with open_transaction(self._site) as ledger:
            patients = self._recognise(ledger, TrainingPatients.from_cohort(cohort))
            offered = [
                make_candidate_image(
                    cohort,
                    int(row),
                    patients[row],
                    compute_keyed_hash(key, b"sample", b"".join(cohort.identities[row].images)),
                    classes[cohort.labels[row]],
                )
                for row in rows
            ]
            groups = _read_groups(ledger)
            selection = select_groups(groups, offered, min_patients)
            if selection.groups != groups:
                _write_groups(ledger, selection.groups)
            ledger.commit()
        if min_patients == 1:  # the groups are still recorded, in case the limit is raised later
            return allowed & cohort.find_key_slices()
        self._note_selection(selection, min_patients)
        return np.isin(np.arange(len(cohort)), rows[np.array(selection.is_used, np.bool_)])

    # ------------------------------------------------------------------ training

    def charge_training_patients(self) -> None:
        """Charge the federation's full epsilon to the training patients not yet charged.

        Batched releases are skipped here, because `charge_privacy_budget` charges them.

        Raises:
            UsageError: any error of `charge_budgets_without_commit`
        """
        if self.unbooked is not None and not self._release.is_batched:
            with open_transaction(self._site) as ledger:
                self.charge_budgets_without_commit(ledger, self.unbooked)
                ledger.commit()
        self.unbooked = None

    def charge_budgets_without_commit(
        self, ledger: Transaction, training: TrainingPatients
    ) -> None:
        """Check and charge the training patients' budgets, without committing the transaction.

        Raises:
            UsageError: E644 if a patient lacks the budget, E168 if the data have changed since
                DP-SGD began
        """
        self._check_keys(training)
        mechanism, steps = self._read_progress(ledger)
        # Only steps are counted, so all of them must have the same sampling rate and noise.
        if steps and mechanism != self._release.mechanism:
            problem = f"the number of training images of {self._twin} has changed"
            fix = "DP-SGD needs fixed data: restore the images, or start a new federation"
            raise UsageError(
                codes.PRIVACY_BUDGET_CHANGED, f"{problem} since DP-SGD training began", fix=fix
            )
        patients = {*self._recognise(ledger, training)}
        # Also check patients who were removed from the data. They are still in this release, and
        # charging again can raise its settled epsilon.
        if exhausted := self._find_exhausted(ledger, patients | self._list_charged(ledger)):
            raise self.make_budget_error(len(exhausted))
        self._charge(ledger, patients, self._release.mechanism)

    def count_patients_by_budget(
        self, ledger: Transaction, training: TrainingPatients
    ) -> tuple[int, int]:
        """Return the numbers of patients with and without enough budget for this federation."""
        patients = {*self._recognise(ledger, training)}
        exhausted = self._find_exhausted(ledger, patients) - self._list_charged(ledger)
        return len(patients - exhausted), len(exhausted)

    def make_budget_error(self, count: int) -> UsageError:
        """Return the E644 error stating that `count` patients lack the privacy budget."""
        limits = self._site.config.limits
        release = self._release
        problem = (
            f"with epsilon {release.epsilon:g} and delta {release.delta:g} more,"
            f" {format_count(count, 'patient')} of {self._twin} would exceed the site's budget,"
            f" epsilon {limits.epsilon_budget:g} and delta {limits.max_delta:g} in all"
        )
        fix = (
            "see p2pftl site status; ask the organiser for a lower epsilon or delta, use other"
            " patients, or raise limits.max_epsilon or limits.max_delta"
        )
        where = str(self._site.folder / SITE_FILE)
        return UsageError(codes.SITE_LIMIT, problem, where=where, fix=fix)

    def read_dp_sgd_steps(self) -> int:
        """Return the twin's DP-SGD step count from the ledger, which outlives the run folder."""
        with open_transaction(self._site) as ledger:
            return self._read_progress(ledger)[1]

    def write_dp_sgd_steps(self, steps: int) -> None:
        """Store the DP-SGD step count. Call this before sending the trained model."""
        with open_transaction(self._site) as ledger:
            sql = "UPDATE releases SET steps = ? WHERE name = ? AND steps < ?"
            ledger.write(sql, [(steps, self._name, steps)])
            ledger.commit()

    def refund_unspent_epsilon(self, epsilon: float) -> None:
        """Lower the charged epsilon to the amount that DP-SGD actually spent."""
        if not self._release.delta:  # no patient-level guarantee, so the charge stays infinite
            return
        with open_transaction(self._site) as ledger:
            sql = "UPDATE releases SET epsilon = ? WHERE name = ? AND epsilon > ?"
            ledger.write(sql, [(epsilon, self._name, epsilon)])
            ledger.commit()

    # ------------------------------------------------------------------ statements

    def _check_keys(self, training: TrainingPatients) -> None:
        if self._release.delta:  # otherwise the release promises nothing for a patient
            check_one_key_per_name(training.keys, training.identities)

    def _recognise(self, ledger: Transaction, training: TrainingPatients) -> list[int]:
        """Return the ledger's patient number for each sample."""
        return assign_patient_numbers(ledger, self._site.secret, training.keys, training.identities)

    def _find_ineligible(
        self, ledger: Transaction, training: TrainingPatients
    ) -> tuple[set[object], set[object]]:
        """Return the patients already charged, and those with too little privacy budget left."""
        costs = read_release_costs(ledger)
        charges = find_privacy_charges(
            ledger, self._site.secret, training.keys, training.identities
        )
        released: set[object] = set()
        exhausted: set[object] = set()
        for patient, names in charges.items():
            if self._name in names:
                released.add(patient)
            elif self._exceeds_budget([costs[name] for name in names]):
                exhausted.add(patient)
        return released, exhausted

    def _find_exhausted(self, ledger: Transaction, patients: Iterable[int]) -> set[int]:
        """Return the patients whose remaining privacy budget is too small for this release."""
        spent = read_patient_costs(ledger, without=self._name)
        return {one for one in patients if self._exceeds_budget(spent.get(one, []))}

    def _exceeds_budget(self, spent: Sequence[ReleaseCost]) -> bool:
        """Return whether this release would exceed the budget of a patient with these charges."""
        limits = self._site.config.limits
        cost = self._release.cost
        return not fits_budget([*spent, cost], limits.epsilon_budget, limits.max_delta)

    def _list_charged(self, ledger: Transaction) -> set[int]:
        rows = ledger.query("SELECT patient FROM charges WHERE release = ?", self._name)
        return {patient for (patient,) in rows}

    def _charge(self, ledger: Transaction, patients: Iterable[int], mechanism: str = "") -> None:
        release = self._release
        sql = """INSERT INTO releases (name, epsilon, delta, is_gaussian, mechanism)
            VALUES (?, ?, ?, ?, ?) ON CONFLICT DO UPDATE
            SET epsilon = max(epsilon, excluded.epsilon), delta = max(delta, excluded.delta),
            mechanism = excluded.mechanism"""
        ledger.write(sql, [(self._name, *release.cost, mechanism)])
        _add_charges(ledger, self._name, patients)

    def _read_progress(self, ledger: Transaction) -> tuple[str, int]:
        rows = ledger.query("SELECT mechanism, steps FROM releases WHERE name = ?", self._name)
        return rows[0] if rows else ("", 0)

    def _store_state(self, ledger: Transaction, state: bytes) -> None:
        sql = "INSERT INTO states VALUES (?, ?, 0) ON CONFLICT DO UPDATE SET state = excluded.state"
        ledger.write(sql, [(self._own_name, state)])

    def _mark_as_released(self, ledger: Transaction) -> None:
        sql = "INSERT INTO states VALUES (?, x'', 1) ON CONFLICT DO UPDATE SET has_released = 1"
        ledger.write(sql, [(self._own_name,)])

    def _note_selection(self, selection: ReleaseSelection, least: int) -> None:
        self._note_held_back(
            {
                f"new, until they make a group of {least} with no rare class": selection.waiting,
                "published before with other images or labels": selection.changed,
                "so that no withdrawn or changed patient shows": selection.covering,
            }
        )

    def _note_held_back(self, counts: dict[str, int]) -> None:
        """Queue a notice that counts withheld patients by reason, unless it is unchanged."""
        reasons = "; ".join(f"{count} {reason}" for reason, count in counts.items() if count)
        total = format_count(sum(counts.values()), "patient")
        note = reasons and f"{self._twin} holds back {total}: {reasons}"
        subject = next(iter(counts))
        if note and note != self._last_notes.get(subject):
            self.notes.append(note)
        self._last_notes[subject] = note


def _add_charges(ledger: Transaction, release: str, patients: Iterable[int]) -> None:
    rows = [(patient, release) for patient in {*patients}]
    ledger.write("INSERT OR IGNORE INTO charges VALUES (?, ?)", rows)


def _read_groups(ledger: Transaction) -> tuple[PatientGroup, ...]:
    groups: dict[int, list[ReleasedPatient]] = defaultdict(list)
    for part, patient, images, labels in ledger.query("SELECT * FROM members ORDER BY rowid"):
        hashes, _, studies = images.partition(";")
        bags, _, key_slices = studies.partition(";")
        member = ReleasedPatient(
            patient,
            tuple(map(bytes.fromhex, hashes.split())),
            tuple(json.loads(labels)),
            tuple(map(int, bags.split())),
            tuple(map(bytes.fromhex, key_slices.split())),
        )
        groups[part].append(member)
    return tuple(map(tuple, groups.values()))


def _format_images(member: ReleasedPatient) -> str:
    """Format a patient's images as "hashes;study numbers;hashes of key slices"."""
    parts = map(bytes.hex, member.images), map(str, member.bags), map(bytes.hex, member.key_slices)
    return ";".join(map(" ".join, parts)).rstrip(";")


def _write_groups(ledger: Transaction, groups: Sequence[PatientGroup]) -> None:
    rows = [
        (part, one.patient, _format_images(one), json.dumps(one.labels))
        for part, group in enumerate(groups)
        for one in group
    ]
    ledger.write("DELETE FROM members", [()])
    ledger.write("INSERT INTO members VALUES (?, ?, ?, ?)", rows)
