"""Hold the datasets that were passed to the Python API.

Every Ray actor imports this module to load them, so it must not import the API or the reports.
"""

from collections.abc import Mapping

from p2pftl.core.utils.progress import track_items
from p2pftl.data.datasets.items import hash_content
from p2pftl.data.datasets.site_dataset import SiteDataset, open_datasets


class Datasets:
    """A function that returns the user's datasets, which it holds without copying them.

    Attributes:
        fingerprint: hash of all items, so that no run is resumed or reused with other data
    """

    def __init__(self, value: object, argument: str) -> None:
        self.by_site = {one.site: one for one in open_datasets(value, argument)}
        # Each of many small datasets is read too fast to be shown by itself.
        sites = track_items(f"checking the sites of {argument}", self.by_site.values())
        self.fingerprint = hash_content([one.checksum for one in sites]).hex()

    def __call__(self) -> Mapping[str, SiteDataset] | SiteDataset:
        return self.by_site.get("", self.by_site)
