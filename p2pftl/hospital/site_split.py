"""Split a twin's patients into training, validation and test sets, and save the assignment."""

from dataclasses import replace

from p2pftl.data.cohort import Catalogue, Shard
from p2pftl.hospital.holdout import split_site, split_site_independently
from p2pftl.hospital.ledger.ledger_file import open_decisions
from p2pftl.hospital.membership.site import Site
from p2pftl.scenario.schema import Scenario


def split_patients(site: Site, scenario: Scenario, catalogue: Catalogue, *, keep: bool) -> Shard:
    """Split a twin's samples by patient, respecting the site's earlier assignments.

    With `keep`, the assignments of new patients are saved too. See `split_site`.

    Raises:
        P2pftlError: any error of `open_decisions` or `split_site`
    """
    data = scenario.data
    # All twins and federations share one record, because a model may later provide the initial
    # weights of another federation.
    with open_decisions(site) as ledger:
        earlier = ledger.read_decisions("split")
        arguments = (catalogue, site.secret, data.test, data.validation, earlier)
        if scenario.privacy:
            shard, record = split_site_independently(
                *arguments,
                releases_test=scenario.releases_test_scores and site.config.limits.share_scores,
            )
        else:
            shard, record = split_site(*arguments, is_stratified=True)
        if keep and record != earlier:
            ledger.write_decisions("split", dict(record.items() - earlier.items()))
            ledger.commit()
    return replace(shard, own_test=())
