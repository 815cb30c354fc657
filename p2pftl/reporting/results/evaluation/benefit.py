"""Compare each site's final model with its local model on that site's test patients."""

from collections.abc import Mapping

import numpy as np

from p2pftl.core.intervals import Estimate
from p2pftl.core.metrics import Metric
from p2pftl.gossip_lda.heads import OWN, SHARED
from p2pftl.reporting.results.evaluation.prediction_set import RunPredictionSet
from p2pftl.reporting.results.evaluation.predictions import PredictionTable

USED = "used"


def summarize_federation_benefit(
    run: RunPredictionSet,
    local: RunPredictionSet | None,
    metric: Metric,
    temperatures: Mapping[str, float],
) -> dict[str, object]:
    """Return the `evaluation.benefit` entry of summary.json, or {} if no twin has a site.

    Args:
        local: predictions of local training, if there are any
        metric: the task's leading metric. Classifiers use the AUROC instead.
        temperatures: the softmax temperature of each twin's shared head
    """
    sites = {}
    for name in sorted(run.tested_twins & run.test.site_rows.keys()):
        patients = run.test.patients[run.test.site_rows[name]]
        used = _estimate_at_site(run, name)
        own = _estimate_at_site(local, name) if local else None
        shared = _estimate_at_site(run, name, SHARED, temperatures.get(name, 1.0))
        estimates = {USED: used, OWN: own, SHARED: shared}
        sites[name] = {
            "cases": len(patients),
            "patients": len(np.unique(patients)),
            **{head: one and metric.compute_interval(one) for head, one in estimates.items()},
            "difference": (used - own).interval if used and own else None,
        }
    if not sites:
        return {}
    return {"metric": "auroc" if run.twins else metric.tested_key, "sites": sites}


def _estimate_at_site(
    run: RunPredictionSet, name: str, head: str = USED, temperature: float = 1.0
) -> Estimate | None:
    """Score a twin on its site's patients, with `head` if it has one, else with its final model.

    Args:
        temperature: divides the logits of `head`
    """
    if name not in run.twins:
        return run.at_sites.get(name)
    rows = run.test.site_rows.get(name, np.zeros(0, np.int64))
    twin = run.twins[name] if run.test.owners else run.twins[name].select(rows)
    logits = twin.heads[head] / temperature if head in twin.heads else twin.logits
    table = PredictionTable.from_logits(logits[None], twin.labels, run.test.patients[rows])
    return table.estimate_metric("auroc")
