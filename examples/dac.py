"""Decentralised adaptive clustering (Listo Zec et al. 2022, https://arxiv.org/abs/2206.08839)."""

from dataclasses import dataclass

from p2pftl.policies import Selection


@dataclass(frozen=True)
class Dac(Selection):
    k: int = 2
    tau: float = 30.0

    uses_patients = True

    def plan(self, view):
        similarity = view.state | view.note  # a measurement replaces an estimate
        # With Gumbel noise, the k largest are a sample from the softmax, without replacement.
        draws = {
            peer.name: self.tau * similarity.get(peer.name, 0.0) + view.random.gumbel()
            for peer in view.neighbours
        }
        return dict.fromkeys(sorted(draws, key=draws.get)[-self.k :], 1 / (self.k + 1))

    def weigh(self, view, weights):
        view.note.update({name: 1 / max(view[name].score()["loss"], 1e-6) for name in weights})
        for name in sorted(weights, key=view.note.get):  # the most similar peer's estimates win
            view.state.update(view[name].note)
        total = view.samples + sum(view[name].samples for name in weights)
        return {name: view[name].samples / total for name in weights}
