"""Turn a twin's images into embeddings. All later steps work without the network."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from p2pftl.data.cohort import Cohort
from p2pftl.gossip_lda.record import RecordFormat
from p2pftl.learning.lda.site_rows import SiteRows

if TYPE_CHECKING:
    from p2pftl.learning.tasks.classification.task import ClassificationLearner


@dataclass(frozen=True, eq=False)
class SiteData:
    """A site's embeddings and targets, with one row for each image.

    Attributes:
        images: the training images, by which the ledger recognises patients
        train: their rows, for each block of the record
        validation: the rows of the validation images, for each block
    """

    images: Cohort
    train: Sequence[SiteRows]
    validation: Sequence[SiteRows]


def embed_cohort(
    network: ClassificationLearner, images: Cohort, record_format: RecordFormat, rescan: float = 0.0
) -> list[SiteRows]:
    """Compute each image's embedding, and pair it with its target in each block of the record.

    Args:
        rescan: weight of the penalty on the change that a random rescan causes, or 0 for none
    """
    embeddings = np.empty((0, record_format.width))
    if len(images):  # the backbone is frozen, so every round has the embeddings of the first
        embeddings = network.embed_images(network.initial_parameters(), images, 0)
    differences = None
    if rescan and len(images):
        model = network.initial_parameters()
        differences = network.measure_rescan_differences(model, images, 0, embeddings)
        differences *= rescan**0.5
    values = None
    if record_format.kind == "values":
        targets = network.policy.get_targets(images, np.arange(len(images)))
        values = targets.double().numpy().reshape(-1, 1)
    bags = images.bags
    if bags and record_format.kind == "labels":  # in each block, class 0 lacks the label
        bags = replace(bags, pooling=replace(bags.pooling, negative=0))
    patients = images.get_patients()
    classes = record_format.classes
    return [
        SiteRows(embeddings, labels, patients, bags, classes, values, differences=differences)
        for labels in record_format.list_block_labels(images)
    ]
