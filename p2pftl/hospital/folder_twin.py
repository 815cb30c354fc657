"""Build a twin that reads a folder or table, without the patients who have withdrawn."""

from copy import copy
from dataclasses import dataclass, replace

from p2pftl.data.cohort import Catalogue
from p2pftl.hospital.ledger.exclusions import drop_excluded_samples
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.privacy.patients import protects_patients
from p2pftl.hospital.privacy.sealed_cohort import hash_samples
from p2pftl.hospital.privacy.twin_ledger import TwinLedger
from p2pftl.scenario.participant_factory import ParticipantFactory
from p2pftl.scenario.privacy import plan_privacy
from p2pftl.twin.twin import Twin


@dataclass(frozen=True)
class FolderTwinFactory:
    """Builds a twin in its own process, when the node starts and again after each withdrawal.

    Attributes:
        factory: participant factory that uses the site's ledger
        site: see `PacsTwinFactory`
        catalogue: the samples that the node listed when it started
    """

    factory: ParticipantFactory
    site: Site
    catalogue: Catalogue

    def __call__(self, name: str) -> Twin:
        factory = self.factory
        by_image = not protects_patients(factory.scenario, self.catalogue)
        catalogue, shard = drop_excluded_samples(
            self.site, self.catalogue, factory.shards[name], by_image=by_image
        )
        has_shrunk = len(catalogue.samples) < len(self.catalogue.samples)
        if has_shrunk:
            shards = {name: shard}
            network = factory.simulated_network
            privacy = plan_privacy(factory.scenario, factory.layout, shards, network)
            # A copy has nothing cached.
            factory = replace(copy(factory), shards=shards, privacy=privacy)
        twin = factory(name)
        assert isinstance(twin, Twin)
        assert isinstance(twin.ledger, TwinLedger)
        twin.ledger.track_samples(catalogue, shard)
        if has_shrunk and (seal := twin.ledger.seal) and seal.loaded:
            seal.withdrawn = seal.loaded.difference(hash_samples(self.site, catalogue))
        return twin
