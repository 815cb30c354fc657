"""Test that a twin keeps and saves the integer buffers that training changes."""

import inspect
from pathlib import Path

import pytest
import torch
from safetensors.torch import load
from torch import Tensor, nn

import p2pftl
from tests.support.cases import slow
from tests.support.textbook import ROUNDS, read_inputs, run_scenario, write_textbook_scenario


class Annealed(nn.Module):
    """A network with a step counter, and a BatchNorm that averages over all batches."""

    steps: Tensor

    def __init__(self, classes: int) -> None:
        super().__init__()
        self.norm = nn.BatchNorm2d(1, momentum=None)
        self.head = nn.Linear(256, classes)
        self.register_buffer("steps", torch.tensor(0))

    def forward(self, images: Tensor) -> Tensor:
        if self.training:
            self.steps += 1
        return torch.div(self.head(self.norm(images).flatten(1)), 1 + self.steps / 10)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [{"transfer": "fedbn"}, slow({"method": "scaffold"}), slow({"algorithm": "ditto:Ditto"})],
    ids=str,
)
def test_each_twin_saves_its_own_integer_buffers_such_as_batch_norm_counter(
    settings: dict[str, str], tmp_path: Path
) -> None:
    _, clients = read_inputs(write_textbook_scenario(tmp_path))
    imports = "import torch\nfrom torch import Tensor, nn\n"
    (tmp_path / "annealed.py").write_text(imports + inspect.getsource(Annealed))
    model = {"use": "annealed:Annealed", "mean": [0], "std": [1]}
    result = run_scenario(write_textbook_scenario(tmp_path, model=model, **settings))
    for client in clients:
        expected = Annealed(4)
        for round in range(ROUNDS):
            for images, _ in client.iterate_batches(round):
                expected(images)
        saved = load(result.models[f"{client.name}.safetensors"])
        names = ["steps", "norm.num_batches_tracked"]
        if "method" not in settings:  # otherwise the running statistics are averaged
            names.append("norm.running_mean")
        for name in names:
            torch.testing.assert_close(saved[name], expected.state_dict()[name])
    file = result.folder / f"models/{client.name}.safetensors"
    state = p2pftl.load_model(file, trust=True).model().state_dict()
    assert [value for name, value in state.items() if name.endswith("steps")] == [expected.steps]
