"""Track which records of class statistics each twin's head was computed from."""

from collections.abc import Iterator, Set

from p2pftl.core.events import (
    PeersWeighted,
    PoolingChosen,
    RecordsMerged,
    ScoresSummed,
    TotalsChecked,
)
from p2pftl.data.bags import MEAN_POOLING
from p2pftl.reporting.results.formatting import format_count
from p2pftl.reporting.results.suspicion import abbreviate_names


class RecordTracker:
    """Tracks which twins' class statistics went into each twin's latest LDA head.

    A record is the set of class statistics that one twin publishes.

    Attributes:
        last: each twin's latest merge of records. Empty if the run exchanges no records.
        peer_weights: the weights that each twin last gave to its peers
        personalised: twins that have at some point used a head other than the shared head
        pooling: by label, each twin's latest choice between the mean over a study and key slices
        totals: each twin's latest check of masked or noisy statistics
        scores: the noisy test scores of each twin's current public model
    """

    def __init__(self) -> None:
        self.last: dict[str, RecordsMerged] = {}
        self.peer_weights: dict[str, PeersWeighted] = {}
        self.personalised: set[str] = set()
        self.pooling: dict[str, dict[str, PoolingChosen]] = {}
        self.totals: dict[str, TotalsChecked] = {}
        self.scores: dict[str, ScoresSummed] = {}

    def record_merge(self, event: RecordsMerged) -> list[str]:
        """Record that a twin merged class statistics, and return any new warnings."""
        known = set(self.list_suspicious_records()) if event.excluded or event.suspects else None
        self.last[event.twin] = event
        return [] if known is None else [one for one in _describe(event) if one not in known]

    def list_suspicious_records(self, ignored: Set[str] = frozenset()) -> list[str]:
        """Return a warning for each excluded or suspect record, except those of `ignored` twins."""
        return sorted({one for event in self.last.values() for one in _describe(event, ignored)})

    def describe_left_out_records(self) -> str:
        """Describe which twins left out records that harmed their head, or return "" if none did.

        The text depends on a site's patients, so it does not belong in a model card.
        """
        twins = {name: one.left_out for name, one in self.peer_weights.items() if one.left_out}
        if not twins:
            return ""
        # A twin that gave up several peers cannot tell which of them did the harm.
        singled_out = {name for peers in twins.values() if len(peers) <= 2 for name in peers}
        origins = abbreviate_names(singled_out) if singled_out else "all peers"
        return (
            f"{abbreviate_names(set(twins))} left out the statistics of {origins}, which made the"
            " head worse on local patients. The cause can be chance, an unlike site or a forged"
            " record (docs/how-to/joining.md#the-head-that-a-site-uses)"
        )

    def describe_capped_records(self) -> str:
        """Describe whose weight in the shared head is capped, or return "" if nobody's is."""
        if not (capped := {name for event in self.last.values() for name in event.capped}):
            return ""
        return (
            f"the weight of {abbreviate_names(capped)} is capped, so the shared head is not the"
            " head of the pooled data. If you trust every site's number of images, set"
            " exchange.suspects: ignore"
        )

    def describe(self) -> str:
        """Describe whether all twins have the same LDA head, and whose statistics are missing."""
        events = self.last.values()
        heads = len({event.head for event in events})
        used = sorted({e.used for e in events})
        who = format_count(len(events), "twin")
        sites = format_count(used[-1], "site")
        if len(used) > 1:
            sites = f"{used[0]} to {sites}"
        # The hash lets the sites of a live run compare their heads.
        head = f"{heads} different heads"
        if heads == 1:
            head = f"one head (hash {next(iter(events)).head[:8]})"
        is_personalised = any(event.is_personalised for event in self.peer_weights.values())
        if is_personalised or any(event.is_adapted for event in events):
            head = head.replace("head", "shared head")
        parts = [f"{who} with {head}, learnt from {sites}"]
        if silent := {name for event in events for name in event.silent}:
            parts.append(f"{abbreviate_names(silent)} published nothing")
        return "; ".join([*parts, *filter(None, [self.describe_missing_statistics()])])

    def describe_pooling(self, planned: str) -> str:
        """Describe how the twins score a study.

        Args:
            planned: description of the task's rule, which is key slices if the twins had a choice
        """
        if not self.pooling:
            return planned
        rules = {label: _describe_choices(own, planned) for label, own in self.pooling.items()}
        if "" in rules:
            return rules[""]
        parts = (f"For {label}, by {rule}" for label, rule in rules.items())
        return ". ".join(["a separate rule for each label", *parts])

    def describe_missing_statistics(self) -> str:
        """Describe which twins are missing class statistics, or return "" if none are."""
        lacking = sorted(name for name, event in self.last.items() if event.missing)
        if not lacking:
            return ""
        missing = abbreviate_names({*self.last[lacking[0]].missing})
        text = f"{lacking[0]} has no record of {missing}"
        if len(lacking) > 1:
            text += f", and records are missing at {format_count(len(lacking) - 1, 'more twin')}"
        return text

    @property
    def left_out(self) -> set[str]:
        """The twins whose statistics at least one twin left out as harmful."""
        return {name for event in self.peer_weights.values() for name in event.left_out}

    @property
    def suspects(self) -> set[str]:
        """The twins whose statistics are excluded or suspected by at least one twin."""
        return {name for e in self.last.values() for name in (*e.excluded, *e.suspects)}

    def list_inconsistencies(self, heads: Set[str], *, has_faults: bool) -> list[str]:
        """Return the reasons why the twins did not all obtain the same complete shared head.

        Missing records and differing heads are not reported if the scenario has scripted faults.

        Args:
            heads: hashes of the shared heads of the twins that exchange records, at all sites
        """
        if not self.last:
            return []
        if refused := sorted({one for event in self.totals.values() for one in event.refused}):
            advice = "It is left out of the head (docs/how-to/privacy.md#impossible-totals)"
            return [f"{problem}. {advice}" for problem in refused]
        if problems := sorted({event.problem for event in self.scores.values() if event.problem}):
            return [f"the total of the test scores is impossible: {one}" for one in problems]
        if not any(event.used for event in self.last.values()):
            if any(event.is_adapted for event in self.last.values()):
                return ["no statistics were added up, so each twin has only its own head"]
            return ["no record was published, so there is no head; lower min_patients"]
        problem = self.describe_missing_statistics()
        if not problem and len(heads) > 1 and not any(e.dropped for e in self.last.values()):
            problem = "the twins ended with different heads, as a record came after a last round"
        fix = "try more rounds, live.round_seconds or a longer pace.deadline"
        return [f"{problem}; {fix}"] if problem and not has_faults else []

    def summarize_peer_weights(self) -> dict[str, object]:
        """Return each twin's latest weights as the `peer_weights` entry of summary.json."""
        keys = ("weights", "patients", "is_personalised", "left_out")
        return {
            name: {key: getattr(event, key) for key in keys}
            for name, event in sorted(self.peer_weights.items())
        }

    def to_dict(self) -> dict[str, object]:
        """Return each twin's latest merge as the `records` entry of summary.json."""
        keys = ("head", "temperature", "used", "missing", "silent", "excluded", "suspects")
        return {
            name: {key: getattr(event, key) for key in (*keys, "dropped", "capped")}
            for name, event in sorted(self.last.items())
        }


def _describe(event: RecordsMerged, ignored: Set[str] = frozenset()) -> Iterator[str]:
    for origin, reason in event.excluded.items():
        if origin not in ignored:
            yield f"the record of {origin} is excluded: {reason}"
    for origin in event.suspects:
        if origin in ignored:
            continue
        outcome = "it is left out" if event.dropped else "exchange.suspects: drop leaves it out"
        yield (
            f"{origin} is a suspect: the other sites predict each other better without its record,"
            f" by chance, wrong labels, an unlike scanner or an attack; {outcome}"
        )


def _describe_choices(choices: dict[str, PoolingChosen], planned: str) -> str:
    """Describe the pooling rule that the twins chose for one label, or for all classes."""
    averaging = {name for name, event in choices.items() if not event.uses_key_slices}
    if 0 < len(averaging) < len(choices):
        return f"{MEAN_POOLING} at {abbreviate_names(averaging)}, and elsewhere by {planned}"
    rule = MEAN_POOLING if averaging else planned
    losses = {event.losses for event in choices.values()}
    if not any(losses):
        return f"{rule} (too few studies were shared to compare the mean with key slices)"
    if len(losses) > 1:
        return f"{rule} (chosen by cross-validation)"
    mean, key_slices = losses.pop()
    return (
        f"{rule} (chosen by cross-validation, with a log loss of {mean:.2f} for the mean and"
        f" {key_slices:.2f} for key slices)"
    )
