"""Start a live experiment from the model of an earlier experiment (scenario key `source`).

The federation terms contain only the hash of the weights. Each site takes the weights from the
model that it saved in the earlier experiment. No weights are sent, so the organiser cannot
substitute different ones.
"""

import hashlib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import safetensors.numpy

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.experiments.runner.run_folder import MODELS_FOLDER
from p2pftl.hospital.membership.cards import SiteCard
from p2pftl.hospital.membership.consent import ConsentStore, list_consents
from p2pftl.hospital.membership.federation_file import (
    FINGERPRINT_FILE,
    SOURCE_WEIGHTS,
    SourceModel,
    Terms,
)
from p2pftl.hospital.membership.records import format_fingerprint
from p2pftl.hospital.membership.site import Site
from p2pftl.learning.distillation.extension import strip_extra_layout
from p2pftl.learning.networks.model_file import read_card, read_model_file
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.checkpoint_store import translate_disk_errors

SOURCES_FOLDER = "sources"
OMITTED_KEY: Final = "source_omits"
"""The model card key that stores the result of `list_omitted_tensors`."""
EPSILON_CAVEAT = "epsilon does not cover what the source experiment has learnt of the same patients"


def list_omitted_tensors(plan: Plan) -> list[str] | None:
    """Return the head tensors to omit when a later experiment starts from this model.

    Returns None if the sites do not end with an identical trained backbone. Each site computes the
    list itself, because an organiser who chose the tensors could use the hash to test guesses about
    the site's head.
    """
    scenario = plan.scenario
    layout = strip_extra_layout(plan.layout)
    head = layout.names_in_groups(layout.depth - 1)
    rounds = [plan.transfer.plan(number, layout) for number in range(scenario.rounds)]
    trained = {name for one in rounds for name in one.phase.trained} - {*head}
    ends_in_cloud = scenario.cloud and scenario.rounds % scenario.cloud.every == 0
    ends_in_mean = ends_in_cloud or (scenario.exchange and scenario.exchange.is_exact_mean)
    is_common = ends_in_mean and not scenario.fine_tune and trained <= {*rounds[-1].shared}
    return [*head] if trained and is_common else None


def list_source_caveats(plan: Plan) -> list[str]:
    """Return a privacy caveat if a private run starts from an earlier experiment's model."""
    has_source = Path(plan.scenario.weights or "").name == SOURCE_WEIGHTS
    return [EPSILON_CAVEAT] if has_source and plan.scenario.privacy else []


def choose_source_model(site: Site, name: str) -> tuple[SourceModel, Path]:
    """Return the model and weights file of the organiser's latest experiment called `name`.

    Raises:
        P2pftlError: E619 if there is no such model, E645 if the sites have no common backbone
    """
    runs = [store.terms for store in list_consents(site) if store.terms.name == name]
    if not (runs and _list_models(site, runs[-1])):
        problem = f"this site has no model of an experiment called {name}"
        fix = "finish that experiment first, with a twin at this site and models: all"
        raise UsageError(codes.SOURCE_RUN_INCOMPLETE, problem, where="source", fix=fix)
    for weights in _pack_own_weights(site, runs[-1]):
        sha256 = hashlib.sha256(weights).hexdigest()
        source = SourceModel(name=name, federation=runs[-1].fingerprint, sha256=sha256)
        _keep_own_weights(site, source, weights)
        return source, _locate_weights(site, source)
    problem = f"the experiment {name} has not trained one backbone that all sites share"
    fix = "run it with fedavg or gossip_exact, train and share more than the head, omit fine_tune"
    raise UsageError(codes.NOT_FOR_LIVE_MODE, problem, where="source", fix=fix)


def read_source_weights(site: Site, source: SourceModel) -> bytes:
    """Return the source model's weights as safetensors bytes, after verifying their hash.

    Raises:
        P2pftlError: E644 if the site has neither such a model nor an approved copy, E502 if its
            model is damaged, E509 if the disk is full
    """
    file = _locate_weights(site, source)
    is_own = _locate_proof(site, source).exists()
    is_trusted = is_own or source.sha256 in site.config.limits.code or not site.config.twins
    problem = f"this site has no model of {source.name}, from which the experiment starts"
    # Prefer a stored copy, which the site extracted earlier or the operator has approved.
    if file.is_file():
        with translate_disk_errors("the source model"):
            weights = file.read_bytes()
        is_intact = hashlib.sha256(weights).hexdigest() == source.sha256
        if is_intact and is_trusted:
            return weights
        fault = "is not approved" if is_intact else "does not match the hash in the terms"
        problem = f"the copy of the model of {source.name} {fault}"
    # Otherwise, extract the weights from the site's models of the earlier experiment.
    if earlier := _find_consent(site, source):
        for weights in _pack_own_weights(site, earlier.terms):
            if hashlib.sha256(weights).hexdigest() == source.sha256:
                _keep_own_weights(site, source, weights)
                return weights
            problem = f"the experiment starts from other weights than {source.name} saved here"
    # Weights that a second site also has are neither forged by the organiser nor private to it.
    fix = (
        f"copy {SOURCES_FOLDER}/{file.name} from the folder of a site that has agreed and is not"
        " the organiser"
    )
    if site.config.twins:
        fix += ", and add that hash to limits.code"
    raise UsageError(codes.SITE_LIMIT, problem, where=str(site.folder), fix=fix)


def describe_source(
    site: Site, source: SourceModel, cards: Iterable[SiteCard]
) -> list[tuple[str, str]]:
    """Return the consent form's rows on the reused model. Call `read_source_weights` first."""
    is_own = _locate_proof(site, source).exists()
    lines = [
        f"starts from the backbone of {source.name} (fingerprint"
        f" {format_fingerprint(source.federation)}), which each of its members could shape",
        ("equal to this site's own model" if is_own else "NOT verified by a model of this site")
        + f"; SHA-256 {source.sha256}",
    ]
    if earlier := _find_consent(site, source):
        lines.append(
            f"privacy of {source.name}: {dict(earlier.read_consent().shown).get('privacy')}"
        )
        if new := sorted({card.site for card in cards} - {*earlier.load_members().cards}):
            lines.append(f"what it has learnt of your patients now also reaches {', '.join(new)}")
    return [("" if index else "source", line) for index, line in enumerate(lines)]


def _find_consent(site: Site, source: SourceModel) -> ConsentStore | None:
    stores = {(one.terms.name, one.terms.fingerprint): one for one in list_consents(site)}
    return stores.get((source.name, source.federation))


def _list_models(site: Site, terms: Terms) -> list[Path]:
    """Return the model files that the site saved in a federation.

    The run folder's full fingerprint is checked first, because a malicious organiser could give two
    federations the same folder name.
    """
    mark = site.folder / terms.folder_name / FINGERPRINT_FILE
    if not mark.is_file() or mark.read_text(errors="replace") != terms.fingerprint.hex():
        return []
    return sorted(mark.with_name(MODELS_FOLDER).glob("*.safetensors"))


def _pack_own_weights(site: Site, terms: Terms) -> Iterator[bytes]:
    """Yield each local twin's backbone weights as safetensors bytes.

    The head and the model card are removed, because they contain patient statistics.
    """
    for file in _list_models(site, terms):
        card = read_card(file)
        if card and (omitted := card.get(OMITTED_KEY)) is not None:
            tensors = read_model_file(file)[1]
            yield safetensors.numpy.save({n: t for n, t in tensors.items() if n not in omitted})


def _keep_own_weights(site: Site, source: SourceModel, weights: bytes) -> None:
    with translate_disk_errors("the source model"):
        make_private_folder(site.folder / SOURCES_FOLDER)
        write_atomically(_locate_weights(site, source), weights, durable=True)
        write_atomically(_locate_proof(site, source), "", durable=True)


def _locate_weights(site: Site, source: SourceModel) -> Path:
    return site.folder.absolute() / SOURCES_FOLDER / f"{source.sha256}.safetensors"


def _locate_proof(site: Site, source: SourceModel) -> Path:
    """Return the path of the file that marks an earlier experiment's model as verified.

    The marker remains valid after the earlier run folder is deleted.
    """
    claim = hashlib.sha256(source.model_dump_json().encode()).hexdigest()
    return site.folder / "consents" / f"{claim}.source"
