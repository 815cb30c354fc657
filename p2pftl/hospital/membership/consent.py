"""Check federation terms against a site's limits, display them and store the consent.

This module reads the scenario as unvalidated YAML values, because loading it would run its Python
files.
"""

import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

from pydantic import Field

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.plugins.policy_files import CODE_FOLDER
from p2pftl.core.plugins.trust import is_known_network
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.terminal_text import format_count, quote_text
from p2pftl.hospital.ledger.ledger_file import open_decisions, read_decisions, record_decisions
from p2pftl.hospital.ledger.site_files import CONSENTS_FOLDER
from p2pftl.hospital.membership.cards import MemberList, Members, SiteCard
from p2pftl.hospital.membership.decisions import DecisionStore
from p2pftl.hospital.membership.federation_file import (
    SOURCE_WEIGHTS,
    FederationFile,
    Terms,
    read_federation,
)
from p2pftl.hospital.membership.model_inputs import describe_model_inputs, read_model_call
from p2pftl.hospital.membership.outgoing import list_outgoing_values, list_reconstruction_risks
from p2pftl.hospital.membership.privacy_terms import (
    check_privacy_terms,
    describe_privacy,
    has_meaningful_privacy,
)
from p2pftl.hospital.membership.records import Count, Signed, StrictModel
from p2pftl.hospital.membership.site import Site
from p2pftl.learning.lda.projection import Projection
from p2pftl.scenario.load import DATA_PATTERN, iterate_strings
from p2pftl.scenario.parsing.validation import PATH_KEYS
from p2pftl.scenario.parsing.yaml_text import KeyPath
from p2pftl.simulation.checkpoint_store import translate_disk_errors
from p2pftl.twin.security.secure_aggregation import SecureAggregation

LOCAL_KEYS = ("sinks", "security", "source", "variants", "seeds", "tune")
"""Scenario keys that federation terms must not set, because they access a site's files."""
_WEIGHTS_KEYS = (("model", "weights"), ("task", "weights"))
_ASK_SENDER = (
    "get the fingerprint from the sender by telephone; type it or give --accept FINGERPRINT"
)


class Consent(StrictModel):
    """The operator's consent to one federation, with the fingerprints of the confirmed `cards`.

    Attributes:
        serial: orders the consents and resumptions at this site, even if the clock is wrong
        shown: the consent form shown to the operator, see `describe_terms`
        settings: the scenario's values by dotted key, see `list_settings`
    """

    given_at: datetime
    serial: Count = 0
    terms: Terms
    cards: tuple[str, ...]
    shown: tuple[tuple[str, str], ...] = ()
    settings: dict[str, str] = Field(default_factory=dict)


class ConsentStore:
    """Stores a site's consent to one federation, and in the ledger the newest member list.

    A running node rereads these files, so confirmations take effect without a restart.
    """

    def __init__(self, site: Site, terms: Terms) -> None:
        self.terms = terms
        self._file = site.folder / CONSENTS_FOLDER / f"{terms.experiment_key}.json"
        self._site = site
        self._next_file = self._file.with_suffix(".next")
        self._site_folder = site.folder
        self.decisions = DecisionStore(site.folder, terms.experiment_key)

    @property
    def is_given(self) -> bool:
        return self._file.exists()

    def record_consent(
        self, file: FederationFile, shown: Sequence[tuple[str, str]], cards: Iterable[SiteCard]
    ) -> None:
        """Record the operator's consent, the form that was shown and the confirmed site cards."""
        consent = Consent(
            given_at=datetime.now(UTC),
            serial=self._choose_next_serial(),
            terms=self.terms,
            cards=tuple(sorted(card.fingerprint for card in cards)),
            shown=tuple(shown),
            settings=list_settings(file),
        )
        self._write(self._file, consent)

    def read_consent(self) -> Consent:
        """Return the stored consent.

        Raises:
            UsageError: E640 if it is missing or damaged
        """
        consent = _read_consent(self._file)
        cards = self._drop_revoked(consent.cards, read_decisions(self._site, "card"))
        return consent.model_copy(update={"cards": cards})

    def update_confirmed_cards(self, cards: Iterable[str], revoked: Iterable[str] = ()) -> None:
        """Confirm and revoke site cards, given their fingerprints."""
        verdicts = dict.fromkeys(cards, "confirmed") | dict.fromkeys(revoked, "revoked")
        record_decisions(self._site, "card", {self._name_card(c): verdicts[c] for c in verdicts})
        earlier = self.read_consent()
        added = {card for card in verdicts if verdicts[card] == "confirmed"}
        confirmed = tuple(sorted({*added, *earlier.cards}))
        self._write(self._file, earlier.model_copy(update={"cards": confirmed}))

    def record_next_experiment(self, successor: Path) -> None:
        """Record an approved federation file in the site folder as the next experiment."""
        with translate_disk_errors("the consent"):
            name = str(successor.relative_to(self._site_folder))  # the site may move
            write_atomically(self._next_file, name, durable=True)

    def resume_earlier_experiment(self, present: ConsentStore, file: Path) -> None:
        """Make this earlier experiment the current one again, given its file in the site folder."""
        with translate_disk_errors("the consent"):
            self._next_file.unlink(missing_ok=True)  # first, or the successors would form a loop
        present.record_next_experiment(file)
        serial = self._choose_next_serial()
        self._write(self._file, self.read_consent().model_copy(update={"serial": serial}))

    def find_next_experiment(self) -> Path | None:
        """Return the federation file of the approved next experiment, or None."""
        try:
            return self._site_folder / self._next_file.read_text(encoding="ascii")
        except FileNotFoundError:
            return None
        except OSError, ValueError:
            raise _refuse_damaged(self._next_file) from None

    def reload_members(self, members: Members) -> None:
        """Synchronise `members` with the member list and confirmations stored on disk.

        The newer of the two member lists is kept in both places.

        Raises:
            P2pftlError: E640 if a file is damaged, E509 if the disk is full
        """
        key = self.terms.experiment_key
        # Use one transaction. A running node that saw a revocation without the new list would take
        # the removed site for an unconfirmed one, and never tell that site of its removal.
        with open_decisions(self._site) as ledger:
            content = ledger.read_decisions("members").get(key)
            saved = Signed.model_validate_json(content) if content else None
            if saved:
                members.adopt_if_newer(saved)
            revoked = {}
            if saved and saved != members.signed and self.is_given:
                # A removed card may have had its keys stolen, so it needs a new confirmation if it
                # returns.
                for card in MemberList.model_validate_json(saved.content).cards:
                    if card not in members.listed.cards:
                        revoked[self._name_card(card.fingerprint)] = "revoked"
            cards = _read_consent(self._file).cards if self.is_given else ()
            confirmed = self._drop_revoked(cards, ledger.read_decisions("card") | revoked)
            if frozenset(confirmed) != members.confirmed:
                members.set_confirmed_fingerprints(confirmed)
            if saved != members.signed:
                ledger.write_decisions("card", revoked)
                ledger.write_decisions("members", {key: members.signed.model_dump_json()})
                ledger.commit()

    def load_members(self) -> Members:
        """Load the saved member list, marking the sites that the operator has confirmed."""
        content = read_decisions(self._site, "members").get(self.terms.experiment_key)
        if not content:
            raise _refuse_damaged(self._file)
        signed = Signed.model_validate_json(content)
        members = Members(self.terms.fingerprint, self.terms.organiser, signed)
        self.reload_members(members)
        return members

    def _choose_next_serial(self) -> int:
        serials = [_read_consent(file).serial for file in self._file.parent.glob("*.json")]
        return max(serials, default=-1) + 1

    def _name_card(self, fingerprint: str) -> str:
        return f"{self.terms.experiment_key} {fingerprint}"

    def _drop_revoked(self, cards: Iterable[str], verdicts: Mapping[str, str]) -> tuple[str, ...]:
        return tuple(card for card in cards if verdicts.get(self._name_card(card)) != "revoked")

    def _write(self, file: Path, record: StrictModel) -> None:
        with translate_disk_errors("the consent"):
            make_private_folder(file.parent)
            write_atomically(file, record.model_dump_json(indent=2), durable=True)


def list_consents(site: Site) -> list[ConsentStore]:
    """Return the federations that a site has agreed to, the oldest consent first."""
    consents = [_read_consent(file) for file in site.folder.glob(f"{CONSENTS_FOLDER}/*.json")]
    consents.sort(key=lambda consent: (consent.serial, consent.given_at))
    return [ConsentStore(site, consent.terms) for consent in consents]


def find_current_federation_file(site: Site, file: FederationFile) -> FederationFile:
    """Return the most recently approved successor of a federation, or `file` if it has none."""
    while successor := ConsentStore(site, file.terms).find_next_experiment():
        file = read_federation(successor)
    return file


def list_settings(file: FederationFile) -> dict[str, str]:
    """Return each value of a federation's scenario as text, by its dotted key."""

    def flatten(path: tuple[str, ...], value: object) -> Iterator[tuple[str, str]]:
        if isinstance(value, dict) and value:
            for key, part in value.items():
                yield from flatten((*path, str(key)), part)
        else:
            yield ".".join(path), json.dumps(value, default=str, skipkeys=True)

    return dict(flatten((), file.scenario.value))


def check_fingerprint(typed: str, expected: str, subject: str, fix: str = _ASK_SENDER) -> None:
    """Raise E643 unless the typed fingerprint matches, ignoring case, spaces and hyphens."""
    if re.sub(r"[\s-]", "", typed.lower()) != expected.replace("-", ""):
        if typed:
            problem = f"the value entered is not the fingerprint of {subject}"
        else:
            problem = f"consent needs the fingerprint of {subject}"
        raise UsageError(codes.NO_CONSENT, problem, fix=fix)


def check_terms(file: FederationFile, site: Site) -> None:
    """Check that federation terms use only bundled files and respect the site's limits.

    Raises:
        UsageError: E641 if the terms name a local path, a sink or a graph generator, E644 if they
            exceed a limit
    """
    scenario = file.scenario.value
    limits = site.config.limits
    for key in ("data", "compute", "checkpoint"):
        if not isinstance(_look_up(scenario, key), dict):
            raise _refuse_terms(file, f"the federation's scenario lacks {key}")
    for key in scenario.keys() & {*LOCAL_KEYS}:
        raise _refuse_terms(
            file, f"the federation's scenario sets {key}, which only a site may choose"
        )
    if _look_up(scenario, "topology", "use") in ("networkx", "file"):
        raise _refuse_terms(file, "the federation's scenario does not list the edges of its graph")
    # Every path must name a bundled file, except for the source weights, which the site supplies.
    paths = dict(find_paths(scenario))
    if file.terms.source:
        weights = [paths.pop(key) for key in _WEIGHTS_KEYS if key in paths]
        if weights != [SOURCE_WEIGHTS]:
            raise _refuse_terms(
                file, "the scenario's initial weights differ from those in the federation terms"
            )
    for path, text in paths.items():
        if text not in file.terms.files or path[0] == "data":
            key = ".".join(map(str, path))
            raise _refuse_terms(
                file,
                f"the scenario key {key} names a file at this site, which a federation may not do",
            )

    def refuse(problem: str, fix: str) -> UsageError:
        return UsageError(codes.SITE_LIMIT, problem, where=str(site.folder / "site.yaml"), fix=fix)

    if site.config.participant_names:  # a relay never loads the scenario
        for name, approval in _list_code(file).items():
            if approval not in limits.code:
                problem = f"the federation runs the code {name}, which this site has not approved"
                raise refuse(
                    problem, f"review the code (unzip the file), then add {approval} to limits.code"
                )
    # The remaining limits protect patients, so they apply only to sites with twins.
    if not site.config.twins:
        return
    check_secure_sums(file.terms, site)
    check_privacy_terms(scenario, site)
    _check_batch_size(file.terms, site)


def _check_batch_size(terms: Terms, site: Site) -> None:
    """Raise E644 if the site would share statistics of fewer patients at a time than agreed.

    Each batch adds noise, so smaller batches would add more noise than the organiser planned.
    """
    wanted = terms.outline.new_studies or 0
    own = site.config.limits.batch_patients
    if terms.outline.has_private_statistics and site.config.scanners and own < wanted:
        problem = f"the federation asks for batches of {wanted} patients, but this site uses {own}"
        fix = (
            "raise limits.batch_patients to a number that you will keep: members see whether it is"
            " reached; or ask the organiser to lower live.new_studies"
        )
        raise UsageError(codes.SITE_LIMIT, problem, where=str(site.folder / "site.yaml"), fix=fix)


def check_secure_sums(terms: Terms, site: Site) -> None:
    """Raise E644 if the site requires secure aggregation but it is missing or too weak."""
    least = terms.outline.secure_sum
    wanted = SecureAggregation().k
    if not site.config.limits.require_secure_aggregation or (least or 0) >= wanted:
        return
    problem = "the federation has none"
    fix = "add secure_aggregation"
    if least:
        problem = f"in a sum of {least} sites each can subtract its own value"
        fix = f"raise secure_aggregation.k to {wanted}"
    problem = f"this site requires secure aggregation, and {problem}"
    where = str(site.folder / "site.yaml")
    raise UsageError(codes.SITE_LIMIT, problem, where=where, fix=f"ask the organiser to {fix}")


def find_paths(scenario: object) -> Iterator[tuple[KeyPath, str]]:
    """Yield (key path, value) for each string in a scenario dict that refers to a file."""
    for path, text in iterate_strings(scenario):
        is_path_key = path[-1] in (*PATH_KEYS, "weights")
        if is_path_key or text.endswith(".safetensors") or DATA_PATTERN.match(text):
            yield path, text


def list_implicitly_confirmed_cards(
    terms: Terms, members: Members, site: Site, known: Collection[str] | None
) -> list[SiteCard]:
    """Return the site cards that the operator implicitly confirms by accepting the terms.

    These are the cards of the founding members and of the site itself. At the organiser's site all
    cards are covered, because the organiser has signed them.

    Args:
        known: for a proposal, the fingerprints of the cards confirmed so far. A proposal's
            fingerprint is not verified over a second channel, so it cannot vouch for new cards.
    """
    if known is not None:
        cards = members.listed.cards
        return [c for c in cards if c.fingerprint in known or c.site == site.config.name]
    is_organiser = terms.organiser in site.read_signing_keys()
    return [
        card
        for card in members.listed.cards
        if is_organiser or card.fingerprint in terms.cards or card.site == site.config.name
    ]


def describe_terms(
    file: FederationFile, members: Members, site: Site, covered: Collection[SiteCard]
) -> list[tuple[str, str]]:
    """Return the consent form for a federation as (title, text) rows."""
    terms = file.terms
    cards = members.listed.cards
    rounds = f"{terms.outline.rounds} rounds"
    if terms.outline.new_studies:
        rounds += f" whenever a twin has {terms.outline.describe_cycle_trigger()}"
    ends = (members.listed.prolongation or terms).ends
    # A row with an empty title continues the section above it.
    rows = [("federation", f"{terms.name}: {rounds}, until {ends}")]
    for index, card in enumerate(cards):
        roles = ""
        if card.key == terms.organiser:
            roles += " (organiser)"
        if card.site == site.config.name:
            roles += " (this site)"
        text = f"{card.site}{roles}: {card.describe()}; card {card.fingerprint}"
        if card not in covered:
            text += f"; added later, NOT a member here until: p2pftl site confirm {card.site}"
        rows.append(("" if index else "members", text))
    if vacant := terms.outline.receivers.keys() - {name for card in cards for name in card.seats}:
        rows.append(("vacant", f"{', '.join(sorted(vacant))}; a site joins only if you confirm it"))
    rows.append(("task", terms.outline.task))
    weights = [f"of {terms.source.name}, see source"] if terms.source else []
    weights += describe_model_inputs(file, site)
    for title, lines in (
        ("reads", terms.outline.data),
        ("network", terms.outline.network),
        ("weights", weights or ["none; a built-in network starts at random"]),
    ):
        rows += [("" if index else title, line) for index, line in enumerate(lines)]
    if terms.outline.algorithm:
        rows.append(("algorithm", terms.outline.algorithm))
    if knowledge := terms.outline.knowledge:
        rest = "" if terms.outline.disclosure else ", which may add statistics to the parameters"
        rows.append(("knowledge", knowledge + rest))
    code = []
    for name, approval in _list_code(file).items():
        text = quote_text(name)
        if approval != name:
            text += f" (SHA-256 {approval})"
        code.append(text)
    privacy = describe_privacy(file.scenario.value, site)
    if terms.source and _look_up(file.scenario.value, "privacy"):
        privacy += f"; this does NOT cover what {terms.source.name} has learnt of the same patients"
    rows += [
        ("code", ", ".join(code) or "none besides p2pftl"),
        ("privacy", privacy),
    ]
    if public := _look_up(file.scenario.value, "privacy", "public"):
        origin = Projection.from_bytes(file.read_bundled_file(str(public))).describe_origin()
        text = f"the organiser declares as public images, which no noise protects: {origin}"
        rows.append(("public", text))
    risks = _list_risks(file, site) if site.config.twins else ()
    for title, texts in (("leaves", _list_outgoing(file, cards, site)), ("risks", risks)):
        rows += [("" if index else title, text) for index, text in enumerate(texts)]
    return rows


def _list_risks(file: FederationFile, site: Site) -> Iterator[str]:
    """Yield the remaining privacy risks of a federation, for the consent form."""
    outline = file.terms.outline
    if not has_meaningful_privacy(file.scenario.value):
        yield from list_reconstruction_risks(outline)
        has_noise = _look_up(file.scenario.value, "privacy", "epsilon")
        cause = "with so large an epsilon or delta" if has_noise else "without differential privacy"
        yield (
            f"{cause}, members can test whether an image was among the training images, also from"
            " a secure sum"
        )
        if outline.disclosure and site.config.limits.min_patients == 1:
            yield "the difference of two versions of a twin's statistics can show a single patient"
    if outline.secure_sum:
        others = format_count(outline.secure_sum - 1, "other site")
        yield f"{others} can together undo the secure sum, and see what this site has added"
    if outline.secure_sum and outline.has_private_statistics:
        yield "the sites share the noise: the guarantee needs that at most a third of them collude"
    if outline.disclosure and (outline.secure_sum or outline.has_private_statistics):
        yield "a patient who withdraws stays in the statistics that were released"


def _list_outgoing(file: FederationFile, cards: Iterable[SiteCard], site: Site) -> Iterator[str]:
    """Yield descriptions of all information that leaves the site, for the consent form."""
    outline = file.terms.outline
    seen = "encrypted for them"
    if outline.secure_sum:
        others = format_count(outline.secure_sum - 1, "other site")
        seen = f"masked, so that only their sum with those of at least {others} is revealed"
    sends_more = outline.disclosure or outline.sent_values
    what = "numbers in a message" if sends_more else "model parameters per round"
    for name in site.config.participant_names:
        receivers = ", ".join(outline.receivers[name]) or "nobody"
        yield f"{name}: up to {outline.shared:,} {what}, to {receivers}, {seen}"
    if site.config.twins:
        for value in outline.sent_values:
            yield f"beside each model, and not covered by limits.min_patients, {value}"
    if site.config.twins and outline.disclosure:
        yield from outline.disclosure
        if not _look_up(file.scenario.value, "privacy"):
            yield (
                "no statistics, and no difference of two versions, of fewer patients than"
                f" limits.min_patients ({site.config.limits.min_patients})"
            )
    if site.config.twins:
        has_privacy = _look_up(file.scenario.value, "privacy") is not None
        yield from list_outgoing_values(outline, site.config, has_privacy=has_privacy)
    else:
        yield "this site's status, and the encrypted messages that it keeps for others"


def _list_code(file: FederationFile) -> dict[str, str]:
    """List the code that a federation would run, with the `limits.code` entries that allow it."""
    files = file.terms.files
    code = {name: files[name] for name in files if name.startswith(f"{CODE_FOLDER}/")}
    for path, text in iterate_strings(file.scenario.value):
        may_name_code = path[0] != "data" or path[-1] == "use"
        stem, colon, _ = text.partition(":")
        if may_name_code and colon and f"{CODE_FOLDER}/{stem}.py" not in code:
            code[text] = text
    network, arguments = read_model_call(file)
    if is_known_network(network, arguments):
        code.pop(network, None)
    return code


def _look_up(value: object, *path: str) -> object:
    for key in path:
        value = value.get(key) if isinstance(value, dict) else None
    return value


def _read_consent(file: Path) -> Consent:
    try:
        return Consent.model_validate_json(file.read_bytes())
    except OSError, ValueError:
        raise _refuse_damaged(file) from None


def _refuse_damaged(file: Path) -> UsageError:
    fix = "remove the record, and run the federation file again"
    return UsageError(
        codes.INVALID_SITE, "the consent record cannot be read", where=str(file), fix=fix
    )


def _refuse_terms(file: FederationFile, problem: str) -> UsageError:
    fix = "p2pftl federate never writes such terms: do not use this file"
    return UsageError(codes.INVALID_FEDERATION, problem, where=str(file.path), fix=fix)
