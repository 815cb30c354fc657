"""The names of version 0.2.0 that have moved, for the code of saved models.

A model file pins its code by a hash, so its author cannot correct the imports.
"""

from __future__ import annotations

import ast

# Without "p2pftl."; the longest prefix counts.
_MOVED = {
    **{name: f"core.{name}" for name in ("codes", "events", "metrics", "params", "plugins")},
    **{name: f"experiments.{name}" for name in ("api", "audit", "comparison", "inference")},
    **{name: f"experiments.{name}" for name in ("runner", "trackers")},
    **{name: f"reporting.{name}" for name in ("report", "results")},
    "attacks": "policies.attacks",
    "pacs": "live.pacs",
    "protocol": "twin",
    "strategies": "policies",
    "synthetic": "scanner.synthetic",
    "tasks": "learning.tasks",
    "utils": "core.utils",
    "world": "topology",
    # Of the renamed modules and classes, those that a task, a network or a policy can use.
    "data.scanner": "data.acquisition_settings",
    "data.scanner.Scanner": "data.acquisition_settings.AcquisitionSettings",
    "errors.suggest_name": "core.errors.suggest_name",
    "learning.config.Recipe": "learning.config.TrainingConfig",
    "learning.distillation.class_statistics": "learning.lda.class_statistics",
    "learning.distillation.statistics_checks": "learning.lda.statistics_checks",
    "protocol.interfaces.ExchangeCost": "twin.exchange_policy.ExchangeCost",
    "protocol.interfaces.ExchangePolicy": "twin.exchange_policy.ExchangePolicy",
    "protocol.twin_parts.Behaviour": "twin.twin_parts.AttackHooks",
    "strategies.exchanges.records": "policies.exchanges.gossip_lda",
    "tasks.familiarity": "learning.tasks.out_of_distribution",
    "tasks.interfaces.Recipe": "learning.config.TrainingConfig",
    "utils.cpu_count": "core.utils.resources",
    "world.topology": "topology.graph",
    "world.world": "topology.simulated_network",
    "world.world.World": "topology.simulated_network.SimulatedNetwork",
}


def update_names(tree: ast.Module) -> ast.Module:
    """Replace the moved names in parsed code, also within its functions; line numbers stay."""
    updated: ast.Module = _NameUpdater().visit(tree)
    return ast.fix_missing_locations(updated)


def _locate(name: str) -> str:
    """Return the dotted name that a module, or something in it, has now."""
    package, *parts = name.split(".")
    for length in range(len(parts), 0, -1) if package == "p2pftl" else ():
        if moved := _MOVED.get(".".join(parts[:length])):
            return ".".join([package, moved, *parts[length:]])
    return name


class _NameUpdater(ast.NodeTransformer):
    def visit_Import(self, node: ast.Import) -> ast.AST:
        for alias in node.names:
            alias.name = _locate(alias.name)
        return node

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.AST | list[ast.AST]:
        if node.level:
            return node
        imports: list[ast.AST] = []
        for alias in node.names:  # they may be in different modules now
            module, _, name = _locate(f"{node.module}.{alias.name}").rpartition(".")
            bound = alias.asname or (None if name == alias.name else alias.name)
            one = ast.ImportFrom(module, [ast.alias(name, bound)], 0)
            imports.append(ast.copy_location(one, node))
        return imports

    def visit_Attribute(self, node: ast.Attribute) -> ast.AST:
        name = ast.unparse(node)
        if not all(map(str.isidentifier, name.split("."))):
            return self.generic_visit(node)
        if (moved := _locate(name)) == name:
            return node
        first, *attributes = moved.split(".")
        chain: ast.Name | ast.Attribute = ast.Name(first, ast.Load())
        for attribute in attributes:
            chain = ast.Attribute(chain, attribute, ast.Load())
        chain.ctx = node.ctx
        return ast.copy_location(chain, node)
