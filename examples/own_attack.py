"""Custom attack: send the honest model, scaled up."""

from dataclasses import dataclass

from p2pftl.policies import Attack, AttackerView


@dataclass(frozen=True)
class Scale(Attack):
    """The own model times `factor`."""

    factor: float = 10.0

    def forge_model(self, view: AttackerView):
        return view.keep_statistics(self.factor * view.own)
