"""No message travels against a one-way edge, whatever the method."""

from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from p2pftl.core import events
from p2pftl.core.errors import ScenarioError
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.methods import METHODS
from p2pftl.topology.graph import CLOUD
from p2pftl.topology.topologies import OnePeerExponential
from tests.support.cases import keep_fast, slow
from tests.support.cli.app import app
from tests.support.runs import run_locally
from tests.support.scenario.scenario_files import write
from tests.support.textbook import (
    ROUNDS,
    assert_saved_models_equal,
    average,
    read_inputs,
    run_scenario,
    write_textbook_scenario,
)

EDGES = [["a", "b"], ["b", "c"], ["c", "d"], ["d", "a"], ["a", "c"], ["c", "a"]]
GRAPH = {"use": "edges", "directed": True, "edges": EDGES}
REPLYING = ("gossip_lda", "gossip_exact", "gossip_universal")
SECURE = {"secure_aggregation": {"k": 2}}
ACCEPTED: dict[str, dict[str, Any]] = {
    **{name: {"method": name} for name in METHODS if name not in REPLYING},
    "gossip_robust": {"method": "gossip_robust", "aggregator": {"use": "nnm", "attackers": 0}},
    "push-sum": {"method": "gossip", "aggregator": "push_sum"},
    "asynchronous": {"method": "gossip", "pace": "asynchronous"},
    "random partners": {"method": "gossip", "partners": "random"},
    "secure fedavg": {"method": "fedavg", **SECURE},
}
THANKING_EXCHANGE = """
from dataclasses import dataclass
from p2pftl.policies import ExchangeCost, ExchangePolicy, PlainExchange

class Thank(PlainExchange):
    replies_at_once = True

    def receive(self, now, update):
        payload = self.twin.settings.codec.encode(self.twin.vector)
        self.twin.send_message(now, update.header.sender, "thanks", payload)
        return False

@dataclass(frozen=True)
class Undeclared(ExchangePolicy):
    def list_codecs(self, codec):
        return {"update": codec, "thanks": codec}

    def build(self, twin, round_trip):
        return Thank(twin)

    def predict_cost(self, graph, rounds, payload_bytes):
        return ExchangeCost(rounds, 0, hops=rounds, description="thanks")

@dataclass(frozen=True)
class Declared(Undeclared):
    needs_both_directions = True
"""


@pytest.mark.slow
@pytest.mark.parametrize("case", keep_fast(ACCEPTED, "hybrid"))
def test_method_sends_only_along_edges_also_after_an_outage(case: str, tmp_path: Path) -> None:
    keys = ACCEPTED[case]
    outage = {"kind": "outage", "twin": "b", "at": 1, "until": 3, "unit": "rounds"}
    result = run_scenario(
        write_textbook_scenario(tmp_path, topology=GRAPH, rounds=5, incidents=[outage], **keys)
    )
    sent = {(one.twin, one.to) for one in result.of(events.MessageSent)}
    between_twins = {pair for pair in sent if CLOUD not in pair}
    assert between_twins <= {*map(tuple, EDGES)}
    assert bool(between_twins) == METHODS[keys["method"]].uses_gossip


@pytest.mark.parametrize(
    ("method", "keys"),
    [*((method, {}) for method in REPLYING), ("gossip_lda", SECURE), ("gossip_exact", SECURE)],
)
def test_method_with_replies_needs_both_directions_of_every_edge(
    method: str, keys: dict[str, Any], tmp_path: Path
) -> None:
    with pytest.raises(ScenarioError, match=r"E128.*topology.*one-way"):
        load_scenario(write(tmp_path, method=method, topology=GRAPH, **keys))
    both_ways = GRAPH | {"edges": [*EDGES, *(edge[::-1] for edge in EDGES[:4])]}
    load_scenario(write(tmp_path, method=method, topology=both_ways, **keys))


@pytest.mark.parametrize(("policy", "code"), [("Undeclared", "E140"), ("Declared", "E128")])
def test_own_exchange_cannot_reply_against_an_edge(policy: str, code: str, tmp_path: Path) -> None:
    (tmp_path / "thank.py").write_text(THANKING_EXCHANGE)
    ring = GRAPH | {"edges": EDGES[:4]}
    keys: dict[str, Any] = {"method": "gossip", "topology": ring, "exchange": f"thank.py:{policy}"}
    result = run_locally(write_textbook_scenario(tmp_path, **keys), out=tmp_path / "run")
    assert result.code == 2, result.out + result.err
    assert code in result.err


def test_one_way_edge_of_changing_graph_exists_only_in_its_round() -> None:
    topology = OnePeerExponential(twins=3).build(1)
    assert [topology.has_link("ct-02", "ct-01", round) for round in range(2)] == [False, True]


@pytest.mark.slow
def test_directed_random_partners_equal_epidemic_learning(tmp_path: Path) -> None:
    scenario = write_textbook_scenario(
        tmp_path,
        method="gossip",
        topology={"use": "complete", "twins": 4},
        partners={"use": "random", "k": 2, "directed": True},
    )
    result = run_scenario(scenario)
    initial, clients = read_inputs(scenario)
    models = {client.name: initial for client in clients}
    for round in range(ROUNDS):
        sent = [one for one in result.of(events.MessageSent) if one.round == round]
        assert sorted(one.twin for one in sent) == sorted(2 * [*models])
        trained = {one.name: one.train(models[one.name], round) for one in clients}
        models = {
            name: average([own, *(trained[one.twin] for one in sent if one.to == name)])
            for name, own in trained.items()
        }
    assert_saved_models_equal(result, models)


@pytest.mark.parametrize(
    ("setting", "sends_back"),
    [("seed=1", True), slow("partners.directed=true", False), slow("pace=asynchronous", False)],
)
def test_plan_says_whether_chosen_neighbours_send_back(
    setting: str, sends_back: bool, tmp_path: Path
) -> None:
    scenario = write_textbook_scenario(tmp_path, method="gossip", partners="random")
    shown = CliRunner().invoke(app, ["plan", str(scenario), "--set", setting]).stdout
    assert ("neighbours send back" in shown) == sends_back
    assert ("1.0 models" in shown) != sends_back
