"""List what needs a site operator's attention, for the page, the status and Prometheus."""

import shlex
import shutil
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, suppress
from typing import NamedTuple

from p2pftl.core.errors import CheckpointError, UsageError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.decisions import DecisionStore
from p2pftl.hospital.membership.site import Site, SiteTwin
from p2pftl.hospital.monitor.watch_pages import format_local_time
from p2pftl.hospital.node.view import NetworkView
from p2pftl.hospital.pacs.answer_records import UNANSWERED
from p2pftl.hospital.pacs.intake.inbox import RESERVE_BYTES, Inbox
from p2pftl.hospital.pacs.intake.outcomes import OUTCOMES
from p2pftl.hospital.pacs.overview import RECENT_S, PacsResultCounts, SiteOverview, read_overview
from p2pftl.hospital.pacs.settings import DicomTls, PacsSettings
from p2pftl.hospital.pacs.store import PACS_FOLDER, StudyStore
from p2pftl.hospital.pacs.training_data import count_ambiguous_labels, select_series
from p2pftl.hospital.privacy.sealed_cohort import get_sealed_data_hashes
from p2pftl.hospital.site_content import LOST_ANSWERS, format_lifecycle
from p2pftl.reporting.results.formatting import format_bytes, format_sentence
from p2pftl.scanner.state.tube import SECONDS_PER_DAY

KINDS = ("disk", "intake", "answers", "model", "certificate", "scanner", "network")
LATE_ANSWER_S = 300.0
STALLED_S = 3600.0
SILENT_DAYS = 4  # longer than a long weekend
CERTIFICATE_DAYS = 30
WEEK_S = 7 * SECONDS_PER_DAY
SAMPLED_SERIES = 50
_OVERDUE = f"""SELECT 1 FROM cohort JOIN serving USING (twin)
WHERE experiment = this_experiment() AND arrived < ? AND {UNANSWERED} LIMIT 1"""
_UNSEALED = """SELECT twin, arrived, acquired FROM labelled
WHERE state = 'complete' AND label IS NOT NULL AND arrived < ?
AND key NOT IN (SELECT series FROM uses)"""
_LOST_OBJECTS = (
    "disk_full", "backlog", "too_large", "broken", "unreadable", "no_decoder", "unrouted",
    "ambiguous", "caller", "tls",
)  # fmt: skip


class OperatorAlert(NamedTuple):
    """An alert on the site's status page that needs the operator's attention.

    Attributes:
        tone: severity, "bad" or "warn"
        advice: explanation and recommended action
        command: shell command for the operator to run, or "" if there is none
    """

    tone: str
    title: str
    advice: str
    command: str = ""


def list_alerts(
    site: Site, view: NetworkView | None, now: float, overview: SiteOverview | None = None
) -> dict[str, list[OperatorAlert]]:
    """Return a site's alerts for each of `KINDS`.

    Args:
        view: the network, or None to leave it out
        now: POSIX seconds
        overview: the state of the received studies, if the caller has read it already
    """
    alerts: dict[str, list[OperatorAlert]] = {kind: [] for kind in KINDS}
    config = site.config
    weekly_bytes = 0
    if config.pacs:
        for key, tls in config.pacs.tls_by_key.items():
            alerts["certificate"] += list_certificate_alerts(key, tls, now)
        try:
            with closing(site.open_store()) as store:
                overview = overview or read_overview(store, config.scanners, now)
                alerts |= _list_store_alerts(site, store, overview, now)
                weekly_bytes = _estimate_weekly_bytes(store, config.pacs, now)
        except CheckpointError as error:
            alerts["disk"].append(OperatorAlert("bad", "The index cannot be used", f"{error}."))
    alerts["disk"] += _list_space_alerts(site, view, weekly_bytes)
    if view:
        alerts["network"] += list_network_alerts(view, config.name)
    return alerts


def count_alerts(site: Site, view: NetworkView | None) -> dict[tuple[str, str], int]:
    """Count a site's current alerts for every kind and severity, including the zeros."""
    return {
        (kind, tone): sum(alert.tone == tone for alert in alerts)
        for kind, alerts in list_alerts(site, view, time.time()).items()
        for tone in ("warn", "bad")
    }


def _list_store_alerts(
    site: Site, store: StudyStore, overview: SiteOverview, now: float
) -> dict[str, list[OperatorAlert]]:
    settings = site.config.pacs
    assert settings is not None
    twins = site.config.twins
    only_answering = [name for name, twin in twins.items() if not twin.learns_from_scanner]
    logs = shlex.quote(str(store.scanners))
    answers = [*list_pacs_result_alerts(overview.answers, now)]
    if settings.answers and store.query(_OVERDUE, now - STALLED_S - settings.quiet_seconds):
        title = "Series have waited over an hour for the model"
        answers.append(OperatorAlert("warn", title, "If this lasts, the log says why."))
    return {
        "disk": [*_list_expiry_alerts(site, store, now)],
        "intake": [
            *_list_intake_alerts(store, settings, now),
            *_list_accession_alerts(store, twins),
            *list_unused_study_alerts(overview),
            *list_patient_identity_alerts(overview, twins),
        ],
        "answers": answers,
        "model": [*list_model_alerts(overview, now)],
        "scanner": [*list_scanner_alerts(overview, logs, only_answering)],
    }


def _estimate_weekly_bytes(store: StudyStore, settings: PacsSettings, now: float) -> int:
    """Estimate the space that the last week's studies take, from one file of the newest series."""
    sql = "SELECT twin, key, images FROM series WHERE arrived > ? AND images AND key NOT IN pulled"
    rows = store.query(f"{sql} ORDER BY arrived DESC", now - WEEK_S)
    sizes = []
    for twin, key, images in rows[:SAMPLED_SERIES]:
        with suppress(OSError, StopIteration):  # it was deleted just now
            sizes.append(images * next((store.studies / twin / key).iterdir()).stat().st_size)
    copies = 2 if settings.answers else 1  # the originals are kept too
    return int(copies * len(rows) * sum(sizes) / max(len(sizes), 1))


def _list_space_alerts(
    site: Site, view: NetworkView | None, weekly_bytes: int
) -> Iterator[OperatorAlert]:
    folders = [site.folder, *site.folder.glob(PACS_FOLDER)]  # the latter may be another disk
    free = min(shutil.disk_usage(folder).free for folder in folders)
    own = view.sites.get(site.config.name) if view else None
    is_stuck = own and any(twin.state == "disk full" for twin in own.twins.values())
    if is_stuck or free < RESERVE_BYTES:
        yield OperatorAlert("bad", "The disk is full", "Free some space; the node then goes on.")
    elif free < RESERVE_BYTES + max(weekly_bytes, RESERVE_BYTES):
        advice = "Free some space."
        if weekly_bytes:
            week = f"The last week's studies take about {format_bytes(weekly_bytes)}."
            advice = f"{week} Free some space, or lower pacs.unused_days."
        yield OperatorAlert("warn", f"The disk has only {format_bytes(free)} free", advice)


def _list_expiry_alerts(site: Site, store: StudyStore, now: float) -> Iterator[OperatorAlert]:
    settings = site.config.pacs
    assert settings is not None
    if store.query("SELECT 1 FROM problems WHERE name = 'expiry'"):
        yield OperatorAlert("bad", "Unused images cannot be deleted", "The log says why.")
    ended = {row[0]: row[1] for row in store.query("SELECT * FROM uses WHERE ended IS NOT NULL")}
    # Until the first seal every labelled series counts as used, even if that seal then misses it.
    unsealed = _find_series_outside_seal(site, store) if ended else set()
    missed = [ended.pop(key) for key in unsealed & ended.keys()]
    if count := len(ended):
        when = format_local_time(min(ended.values()) + settings.expiry_days * SECONDS_PER_DAY)
        advice = (
            f"They expire from {when}. To keep them, restore their labels, seal or reuse them, or"
            " raise pacs.unused_days."
        )
        yield OperatorAlert("warn", f"Series that no cohort uses any longer: {count:,}", advice)
    yield from _list_unsealed_alerts(site, store, now, missed)


def _find_series_outside_seal(site: Site, store: StudyStore) -> set[str]:
    """Return the keys of the usable, labelled series that a fixed seal leaves out."""
    seal = DecisionStore(site.folder, site.experiment).read_cohort_seal()
    return {
        one.key
        for twin in site.config.scanners
        if (sealed := get_sealed_data_hashes(seal, twin))
        for one in select_series(store, twin, by_mask=False, is_private=True)
        if one.digest not in sealed
    }


def _list_unsealed_alerts(
    site: Site, store: StudyStore, now: float, missed: list[float]
) -> Iterator[OperatorAlert]:
    """Yield an alert when series that a further seal could use have half their time left.

    Args:
        missed: for each series that a seal has left out, the POSIX time since which it is unused.
            These are reported at once.
    """
    assert site.config.pacs is not None
    keep_s = site.config.pacs.expiry_days * SECONDS_PER_DAY
    rows = store.query(_UNSEALED, now - keep_s / 2)
    learners = {name for name, twin in site.config.twins.items() if twin.learns_from_scanner}
    times = [
        arrived
        for twin, arrived, acquired in rows
        if twin in learners and not store.get_scanner_status(twin).was_quarantined(acquired)
    ]
    can_seal_again = any(one.terms.outline.new_studies for one in list_consents(site)[-1:])
    times = times + missed if can_seal_again else missed
    if not times:
        return
    title = f"Labelled series that are not sealed: {len(times):,}"
    advice = f"They expire from {format_local_time(min(times) + keep_s)}. To keep them,"
    if can_seal_again:
        yield OperatorAlert("warn", title, f"{advice} run:", "p2pftl site seal")
    else:
        yield OperatorAlert("warn", title, f"{advice} raise pacs.unused_days.")


def _list_intake_alerts(
    store: StudyStore, settings: PacsSettings, now: float
) -> Iterator[OperatorAlert]:
    for name, seen in store.query("SELECT name, seen FROM problems ORDER BY name"):
        if name in _LOST_OBJECTS and now - seen < RECENT_S:
            advice = f"{format_sentence(OUTCOMES[name])} Last seen {format_local_time(seen)}."
            yield OperatorAlert("warn", "Some DICOM objects were not taken", advice)
        elif name == "labels" and settings.labels:
            advice = "The log says why. Studies without a label expire, and judge no answer."
            yield OperatorAlert("warn", "The table pacs.labels cannot be read", advice)
    waiting = Inbox(store.incoming).list_entries()
    if waiting and now - waiting[0].arrived > STALLED_S:
        title = f"{format_count(len(waiting), 'received object')} not filed"
        yield OperatorAlert("bad", title, "The oldest has waited over an hour. Check the disk.")
    sql = "SELECT twin, max(arrived) FROM cohort WHERE key NOT IN pulled GROUP BY twin"
    for twin, arrived in store.query(sql):
        if now - arrived > SILENT_DAYS * SECONDS_PER_DAY:
            title = f"No study for {twin} since {format_local_time(arrived)}"
            yield OperatorAlert("warn", title, "Check that the PACS still forwards its studies.")


def _list_accession_alerts(store: StudyStore, twins: Collection[str]) -> Iterator[OperatorAlert]:
    if count := sum(count_ambiguous_labels(store, twin) for twin in twins):
        title = f"Series labelled by an accession number of several patients: {count:,}"
        advice = (
            "Add a column PatientID to pacs.labels, or remove these lines. Until then, no further"
            " private batch is formed."
        )
        yield OperatorAlert("warn", title, advice)


def list_certificate_alerts(key: str, tls: DicomTls, now: float) -> Iterator[OperatorAlert]:
    """Yield an alert if a certificate of the setting `key` is unreadable or about to expire."""
    advice = "Replace the file, and start the node again."
    try:
        ends = tls.read_expiry()
    except UsageError:
        yield OperatorAlert("bad", f"The certificates of {key} cannot be read", advice)
        return
    for name, end in ends.items():
        when = format_local_time(end)
        if end < now:
            yield OperatorAlert("bad", f"{key}.{name} expired on {when}", advice)
        elif end - now < CERTIFICATE_DAYS * SECONDS_PER_DAY:
            yield OperatorAlert("warn", f"{key}.{name} expires on {when}", advice)


def list_scanner_alerts(
    overview: SiteOverview, folder: str, only_answering: Collection[str]
) -> Iterator[OperatorAlert]:
    """Yield an alert for each scanner that needs attention.

    Args:
        folder: shell-quoted path of the scanner logs
        only_answering: twins that train on files and use received studies only for PACS results
    """
    for name, twin in overview.twins.items():
        scanner = twin.scanner
        title = f"The scanner of {name} is {format_lifecycle(scanner.lifecycle)}"
        reason = f"{format_sentence(scanner.reason)} " if scanner.reason else ""
        effect = "Its twin withholds its updates, and its new studies are kept out of training."
        if name in only_answering:  # it learns from files
            effect = "The answers for its studies are marked."
        if scanner.lifecycle in ("quarantined", "offline", "maintenance"):
            advice = f"{reason}{effect} Have it serviced, then report the service:"
            command = f"p2pftl twin service {folder} {name} KIND --by ROLE"
            yield OperatorAlert("bad", title, advice, command)
        elif scanner.lifecycle == "verifying":
            yield OperatorAlert(
                "warn", title, f"{effect} Scan phantoms: it returns when enough pass."
            )
        elif scanner.lifecycle == "retired":
            yield OperatorAlert("warn", title, f"{effect} Remove the twin from site.yaml.")
        elif scanner.qa == "stale":
            yield OperatorAlert(
                "warn", f"The phantom of {name} is overdue", "Scan the water phantom."
            )
        elif scanner.qa in ("warn", "fail") or scanner.lifecycle == "warn":
            advice = "The scanner's page says why. Scan the phantom again."
            yield OperatorAlert("warn", f"The last phantom of {name} is in doubt", advice)
        elif not scanner.qa and twin.studies.received:
            advice = "Send a daily water phantom; without it, nobody checks this scanner."
            yield OperatorAlert("warn", f"No phantom of {name} has been judged", advice)


def list_pacs_result_alerts(answers: PacsResultCounts, now: float) -> Iterator[OperatorAlert]:
    """Yield alerts for PACS results that are overdue or were lost in the last 24 hours.

    `now` is a POSIX time in seconds.
    """
    if answers.queued_since is not None and now - answers.queued_since > LATE_ANSWER_S:
        title = f"{format_count(answers.states['queued'], 'answer')} not delivered"
        since = f"The oldest has waited since {format_local_time(answers.queued_since)}."
        yield OperatorAlert("bad", title, f"{since} Check that the PACS runs at pacs.answers.to.")
    for state, advice in LOST_ANSWERS.items():
        if count := answers.recent[state]:
            title = f"{format_count(count, 'answer')} of the last 24 hours {state}"
            yield OperatorAlert("warn", title, advice)


def list_unused_study_alerts(overview: SiteOverview) -> Iterator[OperatorAlert]:
    """Yield alerts for stored studies that this experiment does not learn from."""
    if overview.other_studies and not overview.studies.received:
        advice = "Send or pull its studies, or give it the cohort of an earlier experiment:"
        title = "This experiment has no studies yet"
        yield OperatorAlert("warn", title, advice, "p2pftl site reuse EARLIER")


def list_patient_identity_alerts(
    overview: SiteOverview, twins: Mapping[str, SiteTwin]
) -> Iterator[OperatorAlert]:
    """Yield alerts for studies that are unused because their patient is unknown or in doubt."""
    if overview.contradicted:
        title = f"Studies whose label names another patient or order: {overview.contradicted:,}"
        advice = "They count as unlabelled. Correct their lines in the table pacs.labels."
        yield OperatorAlert("warn", title, advice)
    for name, twin in overview.twins.items():
        if twin.unidentified and not twins[name].one_study_per_patient:
            advice = (
                "They stay out of private releases and class statistics. Send them with IDs or, if"
                f" all are of different people, set twins.{name}.one_study_per_patient: true."
            )
            title = f"Studies of {name} without a PatientID: {twin.unidentified:,}"
            yield OperatorAlert("warn", title, advice)


def list_model_alerts(overview: SiteOverview, now: float) -> Iterator[OperatorAlert]:
    """Yield alerts for twins without a usable model, and for the last week's stopped models."""
    for name, twin in overview.twins.items():
        stop = twin.stops[-1] if twin.stops else None
        if stop and not twin.serving:
            advice = f"Model {stop.hash} {stop.why}. To see which models you can pin, run:"
            yield OperatorAlert(
                "bad", f"{name} has stopped answering", advice, "p2pftl site models"
            )
        elif stop and now - stop.time < WEEK_S:
            title = f"An earlier model of {name} has failed"
            yield OperatorAlert("warn", title, f"Model {stop.hash} {stop.why}.")
        elif twin.obstacle and not twin.serving:
            yield OperatorAlert(
                "warn", f"No model answers for {name}", f"The newest {twin.obstacle}."
            )


def list_network_alerts(view: NetworkView, own: str) -> Iterator[OperatorAlert]:
    """Yield alerts for problems that keep the site `own` from exchanging with other sites."""
    for title, advice, command in view.sum_wait.list_advice(own):
        yield OperatorAlert("warn", title, advice, command)
    for name, site in view.sites.items():
        states = {twin.state for twin in site.twins.values()}
        if (
            name not in (own, *view.declined)
            and states != {"done"}
            and (site.problem or not site.present)
        ):
            title = f"Site {name} {'cannot be reached' if site.present else 'is absent'}"
            problem = f"{format_sentence(site.problem)} " if site.problem else ""
            yield OperatorAlert("warn", title, f"{problem}If this lasts, call its operator.")
    for name in view.pending:
        advice = "Compare its fingerprint by telephone, then admit it:"
        yield OperatorAlert(
            "warn", f"Site {name} has a new card", advice, f"p2pftl site confirm {name}"
        )
