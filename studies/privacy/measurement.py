"""Embed the nodules once, compare the heads, and attack and check two real runs."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

import p2pftl
from p2pftl.core.utils.rng import make_generator
from p2pftl.core.utils.state_codec import unpack_state
from p2pftl.data.cohort import number_patients
from p2pftl.experiments.audit.run_audit import audit_run
from p2pftl.experiments.runner.restored_plan import restore_plan
from p2pftl.experiments.runner.run_folder import STATE_FOLDER
from p2pftl.gossip_lda.private.statistics import project_to_sphere
from p2pftl.learning.distillation.losses import compute_embeddings
from p2pftl.learning.feature_cache import CachedFeatures
from p2pftl.learning.lda.projection import Floats, Projection
from p2pftl.learning.tasks.network_learner import NO_CACHE
from p2pftl.scenario.plan import Plan
from p2pftl.simulation.checkpoint_store import CheckpointStore
from p2pftl.twin.secure_aggregation.contributor import CONTRIBUTOR_TYPES
from studies.privacy import heads
from studies.privacy.folds import compare_heads, deal_patients
from studies.privacy.heads import Nodules, Release, Sites
from studies.public_images import check_data, project, write_patches
from studies.study import Results

EPSILON = 3


def measure(scenarios: Path, out: Path, repeats: int) -> Results:
    """Return the results of the study, with `repeats` repetitions of the cross-validation."""
    data = scenarios.parent / "data"
    file = scenarios / "nodules.yaml"
    check_data(data)
    write_patches(data, out / "public")
    p2pftl.run(file, out=out / "exact", force=True, report=False)
    plan = restore_plan(out / "exact")
    nodules = embed_nodules(plan)
    projections = {"ct": project(plan, str(out / "public")), "synthetic": project(plan, None)}
    (public := out.resolve() / "public.safetensors").write_bytes(projections["ct"].to_bytes())
    privacy = {"epsilon": EPSILON, "randomness": "seed", "public": str(public)}
    # A run that can be extended keeps its ledgers, which hold the total; that takes two rounds.
    p2pftl.run(
        file, out=out / "private", force=True, report=False, rounds=2,
        privacy=privacy, secure_aggregation={"k": 3},
    )  # fmt: skip
    scanners = np.unique([one.scanner for one in plan.catalogue.samples], return_inverse=True)[1]
    thirds = 3 * scanners + deal_patients(nodules, scanners, 3, "thirds")
    training = _select_training(plan, nodules)
    return {
        "changes": {
            "secure sum": _compare_secure_sum(training, nodules),
            "run": _compare_run(out / "private", plan, training, nodules, projections["ct"]),
        },
        "exact audit": audit_run(out / "exact", shadows=0)["attacks"],
        "private audit": audit_run(out / "private", shadows=0)["attacks"],
        "9 sites": compare_heads(nodules, scanners, projections, repeats),
        "27 sites": compare_heads(nodules, thirds, projections, repeats),
    }


def embed_nodules(plan: Plan) -> Nodules:
    """Embed all images of a plan with its initial network."""
    scenario = plan.scenario
    samples = plan.catalogue.samples
    network = scenario.task.build_inference_network(plan.data_shape, scenario.seed)
    assert network is not None
    cohort = scenario.data.source.read(samples)
    embeddings = compute_embeddings(CachedFeatures(network, NO_CACHE), network.to_vector(), cohort)
    return Nodules(embeddings, cohort.labels, number_patients(samples))


def _select_training(plan: Plan, nodules: Nodules) -> Sites:
    files = [sample.file for sample in plan.catalogue.samples]
    return {
        name: nodules.select(np.isin(files, [sample.file for sample in shard.train]))
        for name, shard in plan.shards.items()
    }


def _compare_secure_sum(training: Sites, nodules: Nodules) -> Mapping[str, Any]:
    """Compare the exact head of the plain sum with that of the secure sum."""
    records = {name: own.compute_statistics().astype(np.float64) for name, own in training.items()}
    totals = np.asarray(sum(records.values()), np.float32), heads.sum_securely(records)
    return _compare_scores(
        *(heads.compute_scores(heads.fit_exact_head(one), nodules.embeddings) for one in totals)
    )


def _compare_run(
    run: Path, plan: Plan, training: Sites, nodules: Nodules, projection: Projection
) -> Mapping[str, Any]:
    """Compare the shared head of a run's total with that of this study, for the same noise."""
    ledger = CheckpointStore(run / STATE_FOLDER).load_ledger(next(iter(training)))
    (total,) = unpack_state(ledger.state, CONTRIBUTOR_TYPES).totals
    own = heads.sum_releases(
        training,
        Release(EPSILON),
        projection,
        lambda name: make_generator(plan.scenario.seed, "release", name, 0),
    )
    units = project_to_sphere(nodules.embeddings, projection)
    statistics = total.values[: len(own)]  # the contributors' flags follow
    fitted = (heads.fit_shared_head(one, projection) for one in (statistics, own))
    return _compare_scores(*(heads.compute_scores(head, units) for head in fitted))


def _compare_scores(one: Floats, other: Floats) -> Mapping[str, Any]:
    return {
        "largest": float(np.abs(one - other).max()),
        "spread": float(one.std()),
        "classes": int(((one > 0) != (other > 0)).sum()),
    }
