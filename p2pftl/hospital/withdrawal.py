"""Find a patient in a site's folders, and delete what the node holds of withdrawn patients."""

from dataclasses import replace

from p2pftl.data.cohort import SampleIdentity
from p2pftl.data.patients import hash_table_ids
from p2pftl.hospital.admission import find_run_folder
from p2pftl.hospital.data_locations import list_data_locations
from p2pftl.hospital.ledger.ledger_file import detect_restore
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.federation_file import Terms
from p2pftl.hospital.membership.site import Site
from p2pftl.hospital.network.spool import delete_unsent_messages
from p2pftl.hospital.pacs.intake.withdrawal import clear_image_caches
from p2pftl.hospital.pacs.store import PACS_FOLDER
from p2pftl.hospital.site_plan import load_twin_data, read_extracted_terms


def has_received_studies(site: Site) -> bool:
    """Return whether a site receives studies by DICOM, or has done so."""
    return site.config.pacs is not None or (site.folder / PACS_FOLDER).is_dir()


def find_patient_in_folders(site: Site, patient_id: str) -> list[SampleIdentity]:
    """Return a patient's samples that are not withdrawn yet, as the latest experiment lists them.

    Raises:
        P2pftlError: if a twin's data cannot be listed
    """
    wanted = set(hash_table_ids([patient_id]))
    found = []
    for consent in list_consents(site)[-1:]:
        member = replace(site, experiment=consent.terms.experiment_key)
        for name in list_data_locations(site):
            terms = read_extracted_terms(find_run_folder(site, consent.terms))
            data = load_twin_data(*terms, member, name, keep=False, purpose="search")
            found += [own for own in data.catalogue.identities if wanted & {*own.given_ids}]
    return found


def recall_unsent_messages(site: Site, terms: Terms) -> None:
    """Delete an experiment's messages that still wait for a link, after a withdrawal or decline.

    Private statistics stay. They were released when they were charged, and a sum may need them.
    """
    if not terms.outline.has_private_statistics:
        delete_unsent_messages(find_run_folder(site, terms))


def delete_restored_images(site: Site) -> None:
    """Delete the node's copies of withdrawn and recalled images that a restore has brought back."""
    if has_received_studies(site):
        site.open_store().close()
    if detect_restore(site):
        clear_image_caches(site.folder)
