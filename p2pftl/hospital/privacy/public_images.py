"""Refuse a site's own patients as the public images of private statistics.

Their mean and principal axes would reach all members and the public model without noise. The
organiser has the images. The other members have their fingerprints, in the projection.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from itertools import compress
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import is_folder
from p2pftl.data.cohort import Catalogue, SampleIdentity
from p2pftl.data.manifest import list_table_paths, resolve_cell_path
from p2pftl.data.tables import read_table
from p2pftl.hospital.holdout import find_recorded_parts
from p2pftl.hospital.ledger.ledger_file import has_ledger, open_transaction, read_decisions
from p2pftl.hospital.membership.site import Site, SiteTwin
from p2pftl.hospital.privacy.patients import find_ledger_numbers
from p2pftl.scenario import public_images
from p2pftl.scenario.schema import Scenario


def check_public_images_at_organiser(site: Site, scenario: Scenario) -> None:
    """Raise E306 if the public images are among the files or earlier patients of a site.

    The files are read without the scenario, because their labels may not be ready yet.
    """
    if not (scenario.privacy and (path := scenario.privacy.public)):
        return
    if path.endswith(".safetensors"):
        projection = public_images.read_projection_file(path)
        if not projection.origin:
            problem = "the projection does not record its images, so no site could check them"
            raise DataError(
                codes.PATIENT_IDENTITY,
                problem,
                where=public_images.KEY,
                fix="name the folder of images",
            )
        public = public_images.list_public_identities(projection)
    else:
        public = [*public_images.read_public_images(path, scenario.data.source).identities]
    _check_public_images(site, public, public_images.identify_files([*_list_site_files(site)]))


def check_public_images_at_member(site: Site, scenario: Scenario, catalogue: Catalogue) -> None:
    """Raise E306 if a federation's public images are in a cohort, or were in an earlier one."""
    if scenario.privacy and scenario.privacy.public:
        projection = public_images.read_projection_file(scenario.privacy.public)
        _check_public_images(
            site, public_images.list_public_identities(projection), catalogue.identities
        )


def _check_public_images(
    site: Site, public: Sequence[SampleIdentity], patients: Sequence[SampleIdentity]
) -> None:
    public_images.check_images_are_public(public, patients)
    record = read_decisions(site, "split")
    secret = site.secret
    used = {one for one in public if find_recorded_parts(one.images, secret, record)}
    if has_ledger(site):
        with open_transaction(site) as ledger:
            used.update(compress(public, find_ledger_numbers(ledger, secret, public)))
    public_images.refuse_public_patients(len(used))


def _list_site_files(site: Site) -> Iterator[Path]:
    places = [place for twin in site.config.twins.values() for place in _list_twin_places(twin)]
    if site.config.pacs:
        with closing(site.open_store()) as store:
            places.append(store.studies)
    for place in dict.fromkeys(places):
        yield from list_table_paths(str(place)) if is_folder(place) else [place]


def _list_twin_places(twin: SiteTwin) -> list[Path]:
    """Return the files and folders that a twin's table names, or else its whole folder."""
    if not twin.manifest:
        return [Path(twin.path)] if twin.path else []
    root = Path(twin.path or Path(twin.manifest).parent)
    if Path(twin.manifest).is_file():
        table = read_table(twin.manifest, allow_ragged=True)
        if "file" in table.columns and "mask" not in table.columns:
            places = []
            for _, cells in table.lines:
                with suppress(DataError):  # the listing reports it
                    places.append(resolve_cell_path(cells["file"], root, ""))
            return places
    return [root]
