"""Random rows of a ridge problem, and their record."""

import numpy as np

from p2pftl.gossip_lda.record import FactorRecord
from p2pftl.learning.lda.class_statistics import REGRESSION
from p2pftl.learning.lda.site_rows import SiteRows

WIDTH = 40


def draw_rows(classes: int = 2, count: int = 12, seed: int = 0) -> SiteRows:
    labels = np.arange(count) % classes
    embeddings = np.random.default_rng(seed).normal(size=(count, WIDTH)) + labels[:, None] / 2
    values = embeddings[:, :5].sum(1, keepdims=True) if classes == REGRESSION else None
    return SiteRows(embeddings, labels, np.arange(count) // 2, None, classes, values)


def make_record(rows: SiteRows) -> FactorRecord:
    return FactorRecord.from_rows((rows, rows.mask_usable_rows()))
