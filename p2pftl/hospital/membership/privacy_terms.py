"""Check a federation's privacy settings against a site's limits, and describe them.

Like the `consent` module, this module reads the scenario as unvalidated YAML values.
"""

import math
from collections.abc import Mapping
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import UsageError
from p2pftl.data.sources.by_patient import refuse_blocks
from p2pftl.hospital.membership.site import SITE_FILE, Site, SiteLimits, SiteTwin


def check_privacy_terms(scenario: Mapping[str, Any], site: Site) -> None:
    """Raise E644 if this federation alone would exceed the site's privacy budget.

    Raise E165 if it is private, and a twin's patients are blocks of files.
    """
    limits = site.config.limits
    privacy = scenario.get("privacy")
    if privacy:
        refuse_blocks(scenario["data"].get("block"))
        for name, twin in site.config.twins.items():
            refuse_blocks(twin.files_per_patient, f"{SITE_FILE}: twins.{name}.files_per_patient")
    if math.isinf(limits.epsilon_budget):
        return
    privacy = privacy if isinstance(privacy, dict) else {}
    is_per_patient = privacy.get("unit") == "patient"
    if not (is_per_patient and _is_at_most(privacy.get("epsilon"), math.inf)):
        wanted = "sends nothing without differential privacy for each patient"
        changes = []
        if not limits.allow_non_private:
            changes.append("limits.allow_non_private: true")
        if limits.max_epsilon is not None:
            changes.append("limits.max_epsilon: null")
        fix = (
            f"ask the organiser for privacy: {{epsilon: {min(3, limits.epsilon_budget):g}}};"
            f" or accept the risk, and set {' and '.join(changes)}"
        )
    elif not (
        _is_at_most(privacy["epsilon"], limits.epsilon_budget)
        and _is_at_most(privacy.get("delta"), limits.max_delta)
    ):
        wanted = f"allows at most epsilon {limits.epsilon_budget:g} and delta {limits.max_delta:g}"
        fix = "ask the organiser to lower them, or raise limits.max_epsilon or limits.max_delta"
    else:
        return
    problem = f"this site {wanted}; the federation has {describe_privacy(scenario, site)}"
    raise UsageError(codes.SITE_LIMIT, problem, where=str(site.folder / SITE_FILE), fix=fix)


def has_meaningful_privacy(scenario: Mapping[str, Any]) -> bool:
    """Return whether the terms have an epsilon and a delta within the default budget."""
    privacy = scenario.get("privacy")
    default = SiteLimits()
    return (
        isinstance(privacy, dict)
        and _is_at_most(privacy.get("epsilon"), default.epsilon_budget)
        and _is_at_most(privacy.get("delta"), default.max_delta)
    )


def describe_privacy(scenario: Mapping[str, Any], site: Site) -> str:
    """Describe the privacy guarantee at this site, such as "epsilon and delta per patient"."""
    privacy = scenario.get("privacy")
    if not isinstance(privacy, dict):
        return "no differential privacy: model parameters can reveal information about patients"
    unit = str(privacy.get("unit"))
    if unit == "patient" and site.config.twins:
        twins = site.config.twins.values()
        unit = ", or per ".join(sorted({_name_unit(scenario["data"], twin) for twin in twins}))
    method = "differential privacy" if scenario.get("knowledge") else "DP-SGD"
    epsilon = privacy.get("epsilon") or "unlimited"
    return f"{method} with epsilon {epsilon} and delta {privacy.get('delta')} per {unit}"


def _name_unit(data: Mapping[str, Any], twin: SiteTwin) -> str:
    """Return a twin's effective privacy unit (patient or image) from its settings."""
    use = data.get("use")
    if use not in ("images", "npz", "coco_boxes"):
        return "patient"
    if twin.manifest or use == "coco_boxes":
        return "named patient, or per image if the data name none"
    return "image"


def _is_at_most(value: Any, limit: float) -> bool:
    return type(value) in (int, float) and math.isfinite(value) and bool(value <= limit)
