"""Cache the output of a frozen backbone, for the network of any task.

A task makes its own batches, so inputs are recognised by their content. As in `feature_cache.py`
the body always sees batches of one size, so the cache changes time and nothing else.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from p2pftl.learning.config import FeatureCache
from p2pftl.learning.feature_cache import choose_feature_batch
from p2pftl.learning.feature_store import FeatureStore
from p2pftl.learning.networks.flat_module import FlatModule, is_last_step, iterate_tensors
from p2pftl.params import gather_ranges


class HeadCache:
    """Runs a network whose body is frozen, and computes the body once for each input.

    Args:
        example: an input with two samples

    Attributes:
        store: the inputs of the head
    """

    def __init__(self, network: FlatModule, example: Tensor, settings: FeatureCache) -> None:
        self.store = FeatureStore(settings, None)
        self._network, self._tail = network, _find_tail(network)
        layout = network.layout
        self._head_names = frozenset(layout.names_in_groups(layout.depth - 1))
        self._body = layout.ranges(set(layout.names) - self._head_names)
        self._body_hash = b""
        self._output_shape = self._try_split(example) if self._body else None

    def prepare(self, trained: Iterable[str]) -> bool:
        """Return whether `compute_outputs` can stand for the network with its present body.

        Args:
            trained: names of the parameters that are trained
        """
        if not self._head_names.issuperset(trained) or self._output_shape is None:
            return False
        body = gather_ranges(self._network.view_vector(), self._body)
        self._body_hash = hashlib.sha256(body.data).digest()
        return True

    def compute_outputs(self, inputs: Tensor) -> Tensor:
        """Return the output of the network for inputs [B, ...], with gradients for its head."""
        assert self._output_shape is not None
        keys = [
            (self._body_hash, sample.shape, hashlib.sha256(sample.tobytes()).digest())
            for sample in inputs.numpy(force=True)
        ]
        stored = enumerate(map(self.store.get, keys))
        features = {row: value for row, value in stored if value is not None}
        missing = [row for row in range(len(keys)) if row not in features]
        size = choose_feature_batch(inputs.dim() - 2)
        for start in range(0, len(missing), size):
            rows = missing[start : start + size]
            computed, _, _ = self._trace(inputs[(rows * size)[:size]])
            for row, value in zip(rows, computed[0][:, None], strict=False):
                features[row] = value
                self.store.put(keys[row], iter((value,)), 1, value.nbytes)
        batch = torch.cat([features[row] for row in range(len(keys))])
        outputs: Tensor = self._tail(batch.clone(memory_format=torch.contiguous_format))
        return outputs.reshape(len(keys), *self._output_shape)

    @torch.no_grad()
    def _trace(self, inputs: Tensor) -> tuple[list[Tensor], list[Tensor], list[Tensor]]:
        """Run the network; return the inputs and the outputs of its tail, and its own outputs."""
        before: list[Tensor] = []
        after: list[Tensor] = []
        with (
            self._tail[0].register_forward_pre_hook(
                lambda _, given: before.extend(part.clone() for part in iterate_tensors(given))
            ),
            self._tail[-1].register_forward_hook(
                lambda _, __, output: after.extend(iterate_tensors(output))
            ),
        ):
            outputs = self._network.module(self._network.prepare_input(inputs))
        return before, after, list(iterate_tensors(outputs))

    @torch.no_grad()
    def _try_split(self, example: Tensor) -> torch.Size | None:
        """Return the shape of one answer if body and tail can be run apart, else None.

        They can if the answer is a vector that the tail alone computes, if the features of a
        sample do not depend on its batch, and if training the head adds no dropout or outputs.
        """
        network = self._network
        in_tail = {id(parameter) for parameter in self._tail.parameters()}
        if not example.is_floating_point() or any(
            id(network.parameters.get(name)) not in in_tail for name in self._head_names
        ):
            return None
        noise = torch.rand(example.shape, generator=torch.Generator().manual_seed(0))
        with torch.random.fork_rng(devices=[]):
            random_state = torch.get_rng_state()
            network.set_trainable(self._head_names)
            in_training = self._trace(noise)
            draws = not torch.equal(random_state, torch.get_rng_state())
        network.freeze()
        frozen = self._trace(noise)
        if draws or any(len(tensors) != 1 for tensors in (*in_training, *frozen)):
            return None
        (features,), _, (output,) = frozen
        splits = (
            output.dim() <= 2
            and len(features) == len(noise)
            and torch.equal(self._trace(noise[[0, 0]])[0][0][0], features[0])
            and torch.equal(in_training[2][0], output)
            and torch.equal(self._tail(features).flatten(), output.flatten())
            and is_last_step(self._tail[-1], lambda: self._trace(noise)[2][0])
        )
        return output.shape[1:] if splits else None


def _find_tail(network: FlatModule) -> nn.Sequential:
    """Return the head and, in a sequence, the layers behind it."""
    for parent in network.module.modules():
        layers = list(parent) if isinstance(parent, nn.Sequential) else []
        if network.head in layers:
            return nn.Sequential(*layers[layers.index(network.head) :])
    return nn.Sequential(network.head)
