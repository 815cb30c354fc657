"""A small model and cohorts for the LDA head."""

from dataclasses import replace

import numpy as np

from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.torch_setup import prepare_torch
from tests.support.learning.blobs import blobs

prepare_torch()
SPEC = ModelSpec()
MODEL = build_model(SPEC, 3, 1)
START = MODEL.to_vector()


def number(cohort: Cohort) -> Cohort:
    return replace(cohort, patients=np.arange(len(cohort)) // 2)


COHORTS = {"train": number(blobs(24)), "validation": blobs(0), "test": blobs(40, seed=9)}
