"""Named federated learning methods: presets for the keys of a scenario."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError, suggest_name
from p2pftl.scenario.parsing.overrides import (
    apply_overrides,
    remove_value,
    set_value,
)
from p2pftl.scenario.parsing.yaml_text import Document, KeyPath

POLICY_KEYS = ("partners", "cloud", "transfer", "knowledge", "exchange", "aggregator")
DEFINING_KEYS = (*POLICY_KEYS, "pooled")
"""Keys by which `identify_method` tells methods apart."""

_FEDPROX_MU = 0.01
_GOSSIP_ONLY_KEYS = ("exchange", "aggregator")
_SHARED_TRAINING_KEYS = ("optimizer", "reset_optimizer", "steps", "loss")
_OPTIONAL_TRAINING_KEYS = ("steps", "loss", "own_prior", "drift_correction")
_CLOUD_LINK_KEYS = ("wait", "deadline", "links")


class _PresetPlace(str):
    """The place of a value that a method has set; it stays with the value as a document changes."""


@dataclass(frozen=True)
class Method:
    """A federated learning method.

    Attributes:
        summary: description in a few words, with its source
        keys: values of scenario keys that make up the method; policies are given by name
        conditions: values of further keys; they stay when another method is compared with it
    """

    summary: str
    keys: Mapping[str, Any]
    conditions: Mapping[str, object] = field(default_factory=dict)

    @property
    def presets(self) -> Mapping[str, object]:
        """Values of all keys that it sets."""
        return {**self.keys, **self.conditions}

    @property
    def gossips(self) -> bool:
        return bool(self.keys["partners"] != "none")


def _gossip(summary: str, **keys: object) -> Method:
    return Method(summary, {"partners": "all", "cloud": None, **keys})


def _no_gossip(summary: str, cloud: str | None, **keys: object) -> Method:
    return Method(summary, {"partners": "none", "cloud": cloud, **keys})


METHODS = {
    "gossip": _gossip("decentralised averaging with neighbours, no server"),
    "gossip_lda": Method(
        "the head of the pooled data, on frozen features, without a server",
        {"partners": "all", "cloud": None, "exchange": "records"},
        {"transfer": "head", "knowledge": "lda", "training": {"own_prior": True}},
    ),
    "gossip_exact": _gossip(
        "the exact mean over a spanning tree",
        exchange="tree",
        training={"drift_correction": 0.5},
    ),
    "gossip_robust": Method(
        "gossip that stands an attacker under label skew (Allouah 2023)",
        {"partners": "all", "cloud": None, "aggregator": "nnm"},
        {"training": {"steps": 5, "loss": "balanced"}},  # so that honest models stay alike
    ),
    "hybrid": _gossip("gossip plus a FedAvg server", cloud="fedavg"),
    "fedavg": _no_gossip("federated averaging on a server (McMahan 2017)", "fedavg"),
    "fedprox": _no_gossip(
        "FedAvg with a proximal term (Li 2020)", "fedavg", training={"proximal": _FEDPROX_MU}
    ),
    "scaffold": _no_gossip(
        "FedAvg with control variates (Karimireddy 2020)",
        "fedavg",
        knowledge="scaffold",
        training={"optimizer": "sgd", "reset_optimizer": True},
    ),
    "fedavgm": _no_gossip("FedAvg with server momentum (Hsu 2019)", "fedavgm"),
    "fedadam": _no_gossip("FedAvg with Adam on the server (Reddi 2021)", "fedadam"),
    "clustered": _no_gossip("clustered federated learning (Sattler 2020)", "clustered"),
    "universal": Method(
        "local models merged by RegMean through a server (Jin 2023)",
        {"partners": "none", "cloud": "fedavg", "knowledge": "regmean"},
        {"transfer": "shared_blocks"},
    ),
    "gossip_universal": Method(
        "local models merged by RegMean over a spanning tree (Jin 2023)",
        {"partners": "all", "cloud": None, "exchange": "tree", "knowledge": "regmean"},
        {"transfer": "shared_blocks"},
    ),
    "def_kt": _gossip(
        "mutual learning in pairs (Li 2021)",
        partners="pairs",
        knowledge="mutual",
        aggregator="keep_own",
    ),
    "local": _no_gossip("local-only baseline: every twin trains on its own data", None),
    "pooled": _no_gossip("centralised training on the data of all twins", None, pooled=True),
}


def find_method(name: object, where: str) -> Method:
    """Return a method by name.

    Raises:
        ScenarioError: E126 if there is none
    """
    if not isinstance(name, str) or name not in METHODS:
        fix = suggest_name(str(name), METHODS)
        raise ScenarioError(codes.UNKNOWN_POLICY, f"no method {name}", where=where, fix=fix)
    return METHODS[name]


def expand_method(document: Document) -> Document:
    """Fill in the keys of the document's `method`; keys that the document gives are kept.

    A mapping without `use`, such as `cloud: {every: 2}`, configures the method's policy.

    Raises:
        ScenarioError: E126 if there is no such method
    """
    document = _translate_fedprox_transfer(document)
    name = document.value.get("method")
    if name is None:
        return document
    place = document.place(("method",))
    for key, preset in find_method(name, place).presets.items():
        given = document.value.get(key)
        if key not in document.value:
            document = _set_preset(document, (key,), preset, place)
        elif isinstance(given, dict) and preset is not None:
            entries = preset if isinstance(preset, dict) else {"use": preset}
            for entry in entries.keys() - given.keys():
                document = _set_preset(document, (key, entry), entries[entry], place)
    return document


def _translate_fedprox_transfer(document: Document) -> Document:
    """Rewrite `transfer: {use: fedprox, mu: X}`, the spelling of 0.3.0, as `training.proximal`.

    Raises:
        ScenarioError: E128 if the document also sets `training.proximal`
    """
    transfer = document.value.get("transfer")
    keys = transfer if isinstance(transfer, dict) else {"use": transfer}
    is_method = document.value.get("method") == "fedprox"
    is_fedprox = keys.get("use") == "fedprox" or (is_method and keys.keys() == {"mu"})
    if not is_fedprox or keys.keys() - {"use", "mu"}:
        return document
    place = document.place(("transfer",))
    path = ("training", "proximal")
    if _get_proximal(document.value) and not is_preset(document, path):
        problem = "transfer: fedprox and training.proximal both set the proximal term"
        fix = "keep only training.proximal"
        raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, where=place, fix=fix)
    mu = Document(keys.get("mu", _FEDPROX_MU), {(): place}, {})
    return set_value(remove_value(document, ("transfer",)), path, mu, place)


def is_preset(document: Document, path: KeyPath) -> bool:
    """Return whether the value at `path` comes from a method, and not from the user."""
    return isinstance(document.place(path), _PresetPlace)


def list_optional_presets(document: Document) -> list[KeyPath]:
    """Return the keys that a method has set, and that it also works without."""
    training = document.value.get("training") or {}
    paths: list[KeyPath] = [("training", key) for key in _OPTIONAL_TRAINING_KEYS if key in training]
    has_records = _get_name(document.value.get("exchange")) == "records"
    if document.value.get("knowledge") == "lda" and not has_records:
        paths.append(("knowledge",))  # kept from gossip_lda by `switch_method`
    return [path for path in paths if is_preset(document, path)]


def identify_method(values: Mapping[str, object]) -> str:
    """Return the name of the method that the plain values of a scenario amount to.

    The key `method` is not consulted, since other keys may override it. A server strategy that
    belongs to no method gives its own name.
    """
    actual = {key: _get_name(values.get(key)) for key in DEFINING_KEYS}
    gossips = actual["partners"] != "none"
    if actual["pooled"]:
        return "pooled"
    if gossips and actual["cloud"]:
        return "hybrid"
    matches = [
        name
        for name, method in METHODS.items()
        if method.gossips == gossips
        and all(actual[key] == value for key, value in _list_defining_keys(method))
    ]
    fallback = str(actual["cloud"]).rpartition(":")[2]
    best = max(
        matches, key=lambda name: len(METHODS[name].keys.keys() - {"training"}), default=fallback
    )
    if best in ("fedavg", "fedprox"):  # these two differ only in a training setting
        return "fedprox" if _get_proximal(values) else "fedavg"
    return best


def switch_method(document: Document, name: object, place: str) -> Document:
    """Replace the method of a scenario, and keep the conditions that methods share.

    Data, model, head, training and links stay. Keys of the former method go, and so do keys that
    have no meaning for the new one.

    Args:
        place: what asks for the new method, for error messages

    Raises:
        ScenarioError: E126 if there is no such method
    """
    method = find_method(name, place)
    document = expand_method(document)
    if identify_method(document.value) != name:
        for path in list(_list_replaced_keys(document.value, method)):
            document = remove_value(document, path)
    document = set_value(document, ("method",), Document(name, {(): place}, {}), place)
    # Remove leftover keys that would turn the new method into another one.
    if name == "fedavg":
        document = remove_value(document, ("training", "proximal"))
    other = METHODS[identify_method(expand_method(document).value)]
    for key in (key for key in POLICY_KEYS if key in other.keys and key not in method.keys):
        document = remove_value(document, (key,))
    return document


def apply_within_method(document: Document, overrides: Sequence[str]) -> Document:
    """Apply those changes, given as KEY=VALUE, that leave the method of a scenario as it is.

    So one setting can serve all methods of a comparison: `cloud.every=2` is skipped where there is
    no cloud, and `partners=all` does not turn FedAvg into gossip.
    """
    document = expand_method(document)
    name = identify_method(document.value)
    gossips = _get_name(document.value["partners"]) != "none"
    for text in overrides:
        section, _, key = text.partition("=")[0].strip().partition(".")
        is_off = _get_name(document.value.get(section)) in (None, "none")
        if (
            section == "method"
            or (section in _GOSSIP_ONLY_KEYS and not gossips)
            or (section in POLICY_KEYS and key not in ("", "use") and is_off)
        ):
            continue
        changed = expand_method(apply_overrides(document, [text]))
        if identify_method(changed.value) == name:
            document = changed
    return document


def describe_method(values: Mapping[str, object]) -> str:
    """Describe the method of a scenario's plain values, with the keys that make it up."""
    name = identify_method(values)
    keys = [key for key in METHODS.get(name, METHODS["fedavg"]).keys if key in DEFINING_KEYS]
    return f"{name} ({', '.join(_format_key(values, key) for key in keys)})"


def list_unequal_settings(
    values: Mapping[str, object], other: Mapping[str, object]
) -> tuple[str, ...]:
    """Describe settings in which two scenarios differ, apart from what makes up their methods.

    Args:
        values: plain values of a scenario with all defaults, as from `dump_method`
    """
    own = _get_shared_settings(values)
    others = _get_shared_settings(other)
    return tuple(
        f"has {key} {value} instead of {others[key]}"
        for key, value in own.items()
        if others.get(key, value) != value
    )


def _get_shared_settings(values: Mapping[str, Any]) -> dict[str, Any]:
    name = identify_method(values)
    method = METHODS.get(name, METHODS["fedavg"])
    settings = {
        "transfer": _get_name(values["transfer"]),
        **{f"training.{key}": values["training"].get(key) for key in _SHARED_TRAINING_KEYS},
    }
    if name != "fedprox":
        settings["training.proximal"] = _get_proximal(values)
    if values["cloud"] and not method.gossips:
        settings["cloud.every"] = values["cloud"]["every"]
    if values["cloud"] or method.gossips:
        settings["secure_aggregation"] = "on" if values["secure_aggregation"] else "off"
        settings["training.drift_correction"] = values["training"]["drift_correction"]
        for key in ("exchange", "aggregator"):
            if key not in method.keys:
                settings[key] = _get_name(values[key]) or "none"
    return settings


def describe_overridden_method(values: Mapping[str, Any]) -> str:
    """Return a warning if explicit keys turn `method` into another method, else ""."""
    name = values.get("method")
    actual = identify_method(values)
    if name is None or name == actual:
        return ""
    presets = (METHODS[name].keys, METHODS.get(actual, METHODS[name]).keys)
    keys = [key for key in DEFINING_KEYS if presets[0].get(key) != presets[1].get(key)]
    given = ", ".join(_format_key(values, key) for key in keys or ["cloud"])
    if {name, actual} == {"fedavg", "fedprox"}:
        given = f"training.proximal: {_get_proximal(values)}"
    return (
        f"method: {name} is overridden by {given}, so this is {actual}; leave such keys out"
        " (the option --method drops those of the file)"
    )


def _list_defining_keys(method: Method) -> Iterator[tuple[str, object]]:
    """Yield the keys that identify a method; any choice of partners is gossip."""
    for key, value in method.keys.items():
        if key in DEFINING_KEYS and key != "partners":
            yield key, value


def _list_replaced_keys(values: Mapping[str, object], new: Method) -> Iterator[KeyPath]:
    """Yield the paths of the keys that must go when the method changes to `new`."""
    old = METHODS.get(identify_method(values), METHODS["fedavg"])
    exchanges = new.gossips or new.keys["cloud"] is not None
    dropped = {"pooled", *new.keys}
    if exchanges:  # the baselines keep head and trained layers of the method that they bound
        dropped |= old.keys.keys()
    if not new.gossips:
        dropped |= set(_GOSSIP_ONLY_KEYS)
        if not exchanges and old.conditions:  # its exchange also calibrates the head
            dropped.remove("exchange")
        if exchanges and _get_name(values.get("knowledge")) != "lda":
            dropped.add("knowledge")
    if old.keys["partners"] == new.keys["partners"] == "all":
        dropped.discard("partners")
    dropped |= {key for key, name in new.conditions.items() if _get_name(values.get(key)) != name}
    yield from ((key,) for key in dropped - {"training", "cloud"})
    required = new.keys.get("training", {}).keys() - _OPTIONAL_TRAINING_KEYS
    yield from (("training", key) for key in required)
    for key in ("drift_correction", "proximal"):
        if key in old.keys.get("training", ()):
            yield ("training", key)
    if "optimizer" in new.keys.get("training", ()):
        yield ("training", "optimizer_args")
    cloud = values.get("cloud")
    if new.keys["cloud"] is not None and isinstance(cloud, dict):
        # A hybrid uploads seldom because it also gossips; SCAFFOLD needs every round.
        keeps_period = not (old.gossips or new.gossips or "knowledge" in new.keys)
        kept = (*_CLOUD_LINK_KEYS, "every") if keeps_period else _CLOUD_LINK_KEYS
        yield from (("cloud", key) for key in cloud if key not in kept)
    else:
        yield ("cloud",)


def _set_preset(document: Document, path: KeyPath, value: object, place: str) -> Document:
    return set_value(document, path, Document(value, {(): _PresetPlace(place)}, {}), place)


def _get_proximal(values: Mapping[str, object]) -> object:
    training = values.get("training")
    return training.get("proximal", 0.0) if isinstance(training, dict) else 0.0


def _get_name(value: object) -> object:
    return value.get("use") if isinstance(value, dict) else value


def _format_key(values: Mapping[str, object], key: str) -> str:
    name = _get_name(values.get(key))
    return f"{key}: {'null' if name is None else 'true' if name is True else name}"
