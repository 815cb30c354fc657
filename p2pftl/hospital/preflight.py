"""Check a site before a run: disk, data, privacy budget, training time, links and deadline."""

import asyncio
import io
import os
import shutil
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from operator import call

from p2pftl.core import codes
from p2pftl.core.errors import CheckpointError, P2pftlError
from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.cohort import DataSource
from p2pftl.hospital.admission import AdmittedSite
from p2pftl.hospital.data_locations import check_data_locations
from p2pftl.hospital.ledger.ledger_file import detect_restore
from p2pftl.hospital.live_scenario import make_live_participant_factory
from p2pftl.hospital.membership.cards import SiteCard
from p2pftl.hospital.membership.records import FORMAT_VERSION
from p2pftl.hospital.monitor.watch_pages import format_local_time
from p2pftl.hospital.network.remote import RequestFailed, SiteHttpClient
from p2pftl.hospital.network.spool import QUOTA_MESSAGES, RESERVED_BYTES
from p2pftl.hospital.network.status import MAX_SWAP_BYTES, StatusBoard, Swap, TwinStatus
from p2pftl.hospital.network.transport_state import STALL_SECONDS
from p2pftl.hospital.node.append_log import SENT_STATUSES, AppendLog
from p2pftl.hospital.pacs.answers.service import check_destination
from p2pftl.hospital.pacs.intake.service import check_intake
from p2pftl.hospital.pacs.settings import PacsSettings
from p2pftl.hospital.privacy.budget import check_budget, describe_budget
from p2pftl.hospital.privacy.shared_profile import share_profile
from p2pftl.hospital.site_alerts import list_certificate_alerts
from p2pftl.hospital.site_plan import SitePlan, plan_site, read_site_data
from p2pftl.reporting.results.evaluation.confounding import assess_site_confounding
from p2pftl.reporting.results.formatting import format_bytes, format_seconds
from p2pftl.reporting.results.profiles import tabulate_profiles_for_terminal
from p2pftl.reporting.results.sites import count_labels
from p2pftl.reporting.results.table import Table
from p2pftl.scenario.federation import Federation, profile_twins
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.checkpoint_store import translate_disk_errors
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.uplink import predict_sending_time
from p2pftl.twin import io as protocol_io
from p2pftl.twin.security.key_files import KeyFolder
from p2pftl.twin.twin import Twin

PROBE_BYTES = 1 << 16, 1 << 19, 1 << 22
LONG_PROBE_SECONDS = 0.5


@dataclass(frozen=True)
class CheckResult:
    """Result of one check; `verdict` is "ok", "note" or "FAILED"."""

    subject: str
    text: str
    verdict: str = "ok"
    tables: Sequence[Table] = ()

    def __str__(self) -> str:
        return f"{self.verdict:<7}{self.subject}: {self.text}"


def check_site(admission: AdmittedSite, *, with_trial: bool = True) -> Iterator[CheckResult]:
    """Run the pre-run checks of a site and yield each result. No model leaves the site.

    Args:
        with_trial: whether to build the twins, check their budget, time a round and exchange
            profiles. A node that is about to start does all this itself.

    Raises:
        P2pftlError: if the disk, the data or the privacy budget do not allow a run
    """
    site = admission.site
    terms = admission.file.terms
    yield CheckResult(
        "federation", f"signature, hashes, this site's keys and format {FORMAT_VERSION}"
    )
    if reason := detect_restore(site):
        yield CheckResult("restore", f"{reason}; run p2pftl site confirm-restore", "FAILED")
    yield CheckResult("disk", check_disk(admission))
    # Without a plan, as at a relay, the message size is estimated at 4 bytes per parameter.
    message_bytes = 4 * terms.outline.shared
    with closing(admission.lock_folder()):
        if site.config.participant_names:
            check_data_locations(site, terms)
            data = read_site_data(admission.file, site, admission.folder)
            for name in site.config.twins:
                yield from _describe_data(name, data[name])
            yield from _check_pacs(site.config.pacs, data[""].scenario.data.source)
            if with_trial:
                plan = plan_site(admission.file, data, call)
                yield from _check_budget(admission, plan)
                message_bytes = plan.dataless.cost["message_bytes"]
                for name, twin_plan in plan.twins.items():
                    yield from _time_round(admission, name, twin_plan)
                yield from _compare_data(admission, plan.twins)
        if address := site.config.bind_address:
            yield _check_port("port", address, "the other sites", "listen")
    for card in admission.members.cards.values():
        if card.url and card.site != site.config.name:
            yield _check_link(admission, card, message_bytes)
    for name in admission.members.pending:
        yield CheckResult(name, f"has a new card; to admit it: p2pftl site confirm {name}", "note")


def check_disk(admission: AdmittedSite) -> str:
    """Check the disk space for messages and checkpoints, and return a one-line summary.

    Raises:
        CheckpointError: E509 if there is not enough free space
    """
    outline = admission.file.terms.outline
    name = admission.site.config.name
    cards = admission.members.cards.values()
    own = admission.site.config.participant_names
    # Count the sender-receiver pairs whose messages are stored here, including relayed messages.
    kept = {seat for card in cards if name in card.inbox_sites for seat in card.seats} | {*own}
    pairs = sum(r in kept or s in own for s, others in outline.receivers.items() for r in others)
    # `message_bytes` is twice the size of a dense message. A checkpoint contains the model, the
    # best model and the optimiser state.
    needed = RESERVED_BYTES + (pairs + QUOTA_MESSAGES * len(own)) * outline.max_message_bytes
    free = shutil.disk_usage(admission.site.folder).free
    text = f"{format_bytes(free)} free, about {format_bytes(needed)} needed"
    if free < needed:
        raise CheckpointError(
            codes.DISK_FULL,
            f"not enough disk space: {text}",
            where=str(admission.site.folder),
            fix="free some space",
        )
    return text


def _check_budget(admission: AdmittedSite, plan: SitePlan) -> Iterator[CheckResult]:
    site = admission.site
    exhausted = check_budget(site, plan.twins, admission.file.terms.fingerprint)
    if plan.twins:
        text = describe_budget(site)
        if exhausted:
            text += f"; {exhausted:,} lack the budget for this federation, and are left out"
        yield CheckResult("privacy budget", text, "note" if exhausted else "ok")


def _describe_data(name: str, data: Federation) -> Iterator[CheckResult]:
    """Summarise a twin's data."""
    shard = data.shards[name]
    classes = data.catalogue.classes
    if not shard.train:
        yield CheckResult(name, "has not received enough labelled studies to train on yet", "note")
        return
    parts = {"training": shard.train, "validation": shard.validation, "test": shard.test}
    counts = ", ".join(f"{len(samples):,} {part}" for part, samples in parts.items())
    groups = len({sample.patient for sample in data.catalogue.samples})
    owners = ""
    if data.catalogue.group != "image":
        owners = f" of {format_count(groups, data.catalogue.group)}"
    yield CheckResult(name, f"{counts} images{owners}; {', '.join(classes)}")
    yield from (CheckResult(name, note, "note") for note in data.catalogue.notes)


def _time_round(admission: AdmittedSite, name: str, plan: Plan) -> Iterator[CheckResult]:
    """Time one round of a twin's local training, if it has data."""
    if not plan.shards[name].train:
        return
    # Build the real twin and train it for one round. Its outputs are discarded.
    keys = KeyFolder(admission.members.make_key_ring(), folder=admission.site.keys_folder)
    outline = admission.file.terms.outline
    folder = admission.site.folder
    twin = make_live_participant_factory(plan, keys, outline, site=folder)(name)
    assert isinstance(twin, Twin)
    twin.handle(0.0, protocol_io.RoundDue())
    began = time.monotonic()
    job = twin.work.describe_training()
    outcome = job and job.run()
    seconds = time.monotonic() - began
    if isinstance(outcome, P2pftlError):
        yield CheckResult(name, f"one round of training diverged: {outcome.problem}", "FAILED")
        return
    text = f"one round of training takes {format_seconds(seconds)}"
    deadline = admission.file.terms.outline.deadline
    if seconds <= deadline:
        yield CheckResult(name, text)
    else:
        yield CheckResult(
            name, f"{text}; a partner that is over {deadline:g} s faster does not wait", "note"
        )


def _compare_data(admission: AdmittedSite, plans: Mapping[str, Plan]) -> Iterator[CheckResult]:
    """Exchange data profiles with the running nodes and compare them with this site's data."""
    site = admission.site
    members = admission.members
    outline = admission.file.terms.outline
    own = {name: TwinStatus(profile=share_profile(site, name, plans[name])) for name in plans}
    board = StatusBoard(
        site.config.name, site.keys.signing, members, outline.absence_timeout, own.copy
    )
    for card in [*members.cards.values()]:
        if card.url and card.site != site.config.name:
            with suppress(RequestFailed, ValueError):  # `_check_link` reports unreachable sites
                asyncio.run(_swap_profiles(admission, card, board, own))
    profiles = board.list_profiles()
    missing = ", ".join(sorted(members.confirmed_participants.keys() - {*profiles, CLOUD}))
    for plan in plans.values():
        profiles |= profile_twins(plan)
    if profiles:
        text = f"no profile is shared of {missing}" if missing else "all twins share a profile"
        if any(plan.scenario.privacy for plan in plans.values()):
            text = "with differential privacy, each site sees only its own profile"
        yield CheckResult(
            "sites' data",
            text,
            tables=tabulate_profiles_for_terminal(dict(sorted(profiles.items()))),
        )
    is_classifier = any(plan.has_common_classifier for plan in plans.values())
    if is_classifier and (found := assess_site_confounding(count_labels(profiles))):
        yield CheckResult("sites", found.describe("is measured by the run"))
        yield from (CheckResult("sites", warning, "note") for warning in found.list_warnings())


async def _swap_profiles(
    admission: AdmittedSite, card: SiteCard, board: StatusBoard, own: Mapping[str, TwinStatus]
) -> None:
    """Fetch the site statuses from another node and send this site's data profiles to it.

    The profiles are not sent if this would overwrite an earlier status of this site.
    """
    site = admission.site
    version = admission.members.listed.version
    remote = SiteHttpClient(
        card,
        site.identity_file,
        admission.members.fingerprint,
        site.config.proxy,
        admission.proposals,
    )

    async def send(swap: Swap) -> Swap:
        body = swap.model_dump_json().encode()
        reply = await remote.send_request(
            "POST", "/status", STALL_SECONDS / 3, MAX_SWAP_BYTES, data=body
        )
        return Swap.model_validate_json(reply)

    try:
        board.merge_status_exchange(await send(Swap(statuses={}, members_version=version)))
        is_member = admission.members.cards.get(card.site) == card  # by the newest list
        if is_member and not board.earlier and any(twin.profile for twin in own.values()):
            log = AppendLog(admission.folder / SENT_STATUSES)
            log.append_json(twins={name: own[name].model_dump(mode="json") for name in own})
            with translate_disk_errors("the log of what was sent"):
                log.flush()
            await send(board.build_status_exchange(version))
    finally:
        await remote.close()


def _check_pacs(settings: PacsSettings | None, source: DataSource) -> Iterator[CheckResult]:
    """Check the DICOM port, the label table and the destination for PACS results."""
    if settings is None:
        return
    check_intake(settings, source)
    yield CheckResult("retention", settings.describe_retention())
    yield from _check_certificates(settings)
    yield _check_port("DICOM port", settings.bind_address, "the callers", "pacs.listen")
    if settings.labels is None and not source.has_masks:
        effect = "the answers are not watched" if source.has_boxes else "nothing is learnt here"
        yield CheckResult("labels", f"pacs.labels names no table, so {effect}", "note")
    elif settings.labels and not settings.labels.exists():
        yield CheckResult("labels", f"{settings.labels} does not exist yet", "note")
    if settings.answers:
        try:
            yield CheckResult("answers", check_destination(settings))
        except P2pftlError as error:
            yield CheckResult("answers", error.problem, "FAILED")


def _check_certificates(settings: PacsSettings) -> Iterator[CheckResult]:
    for key, tls in settings.tls_by_key.items():
        alerts = [*list_certificate_alerts(key, tls, time.time())]
        for alert in alerts:
            yield CheckResult(
                "certificate", alert.title, "FAILED" if alert.tone == "bad" else "note"
            )
        if not alerts:
            end = format_local_time(min(tls.read_expiry().values()))
            yield CheckResult("certificate", f"{key} is valid until {end}")


def _check_port(subject: str, address: tuple[str | None, int], users: str, key: str) -> CheckResult:
    host, port = address
    family = socket.AF_INET6 if ":" in (host or "") else socket.AF_INET
    try:
        socket.create_server((host or "", port), family=family).close()
    except OSError as error:
        reason = os.strerror(error.errno or 0).lower()
        return CheckResult(
            subject, f"cannot listen on {port}: {reason}; see {key} in site.yaml", "FAILED"
        )
    return CheckResult(subject, f"{port} is free; the firewall must let {users} reach it")


def _check_link(admission: AdmittedSite, card: SiteCard, message_bytes: int) -> CheckResult:
    """Check that the link to a site can carry one round's messages before the deadline."""
    site = admission.site
    outline = admission.file.terms.outline
    place = f"{card.url}{' through the proxy' if site.config.proxy else ''}"
    try:
        rate = asyncio.run(_measure_rate(admission, card))
    except RequestFailed as error:
        # A reason that contains ";" already includes advice.
        hint = "" if error.status or ";" in str(error) else "; is its node running?"
        return CheckResult(card.site, f"{place}: {error}{hint}", "FAILED")
    # All messages of a round share this site's uplink.
    receivers = sum(len(outline.receivers[name]) for name in site.config.participant_names)
    seconds = predict_sending_time(rate, rate, receivers, message_bytes)
    text = f"{place}: {format_bytes(rate)}/s, a round's messages take {format_seconds(seconds)}"
    if seconds <= outline.deadline:
        return CheckResult(card.site, text)
    return CheckResult(
        card.site, f"{text}, longer than the deadline of {outline.deadline:g} s", "FAILED"
    )


async def _measure_rate(admission: AdmittedSite, card: SiteCard) -> float:
    """Measure the upload rate to another site, in bytes per second."""
    site = admission.site
    remote = SiteHttpClient(
        card,
        site.identity_file,
        admission.members.fingerprint,
        site.config.proxy,
        admission.proposals,
    )
    try:
        await remote.send_request(
            "POST", "/probe", STALL_SECONDS / 3, 16
        )  # the handshake is not timed
        for size in PROBE_BYTES:
            began = time.monotonic()
            await remote.send_request(
                "POST", "/probe", STALL_SECONDS, 16, data=io.BytesIO(bytes(size))
            )
            if (seconds := time.monotonic() - began) > LONG_PROBE_SECONDS:
                break
    finally:
        await remote.close()
    return size / seconds
