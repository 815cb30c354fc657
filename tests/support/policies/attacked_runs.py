"""Toy runs with a scripted attacker."""

from dataclasses import dataclass, fields
from typing import Any

from p2pftl.policies.attacks.attacker import Attacker
from p2pftl.policies.attacks.interfaces import Attack, ScriptedAttack, list_attackers
from p2pftl.policies.pace import Synchronous
from p2pftl.topology.topologies import Complete
from tests.support.toys import Toy, toy

ATTACKER, HONEST = "ct-01", ("ct-02", "ct-03", "ct-04")


@dataclass(frozen=True)
class AttackedToy(Toy):
    attacks: tuple[ScriptedAttack, ...] = ()

    def __call__(self, name: str) -> Any:
        twin: Any = super().__call__(name)
        if name in list_attackers(self.attacks):
            twin.attack_hooks = Attacker(twin, self.attacks, train=range(10), classes=2)
        return twin


def add_attacks(run: Toy, *attacks: ScriptedAttack) -> AttackedToy:
    return AttackedToy(*(getattr(run, item.name) for item in fields(run)), attacks)


def make_run(attack: Attack, *times: float, **settings: Any) -> AttackedToy:
    settings = {"rounds": 1, "pace": Synchronous(4.0)} | settings
    run = toy(Complete(twins=4).build(1), **settings)
    return add_attacks(run, ScriptedAttack(attack, (ATTACKER,), *times))
