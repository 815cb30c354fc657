"""Measure what a pretrained backbone costs: features, LoRA, a second run, and memory.

features, lora: one twin, against a plain PyTorch loop in this process, in processor time.
rerun: `p2pftl run` with an empty feature cache and once more, in processor time of the command.
memory: the peak of such a run with 2 and with 16 twins on the same images, with cached features.

The images are noise unless --data gives class folders. The models are downloaded if need be.

python -m benchmarks.pretrained [--models OWNER/NAME ...] [--parts features lora rerun memory]
[--repeat 5] [--images 621] [--data FOLDER] [--executor local] [--out FILE.json]
"""

import argparse
import itertools
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import yaml
from PIL import Image
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks.results import print_medians, save
from benchmarks.watch import Watched, watch
from p2pftl.core.utils.resources import tune_own_process
from p2pftl.data.cohort import Cohort
from p2pftl.learning.config import ComputeSettings, FeatureCache, PretrainedSpec, TrainingConfig
from p2pftl.learning.interfaces import CurrentData, Task
from p2pftl.learning.lora import Lora
from p2pftl.learning.networks.pretrained.hub import pin_model
from p2pftl.learning.tasks.classification.policy import Classification
from p2pftl.learning.tasks.interfaces import DataShape, TwinSetup
from p2pftl.learning.torch_setup import prepare_torch
from p2pftl.learning.transfer import Head, Transfer

MODELS = ("timm/resnet18.a1_in1k", "facebook/dinov2-small")
PARTS = ("features", "lora", "rerun", "memory")
CLASSES = ("a", "b")
SIDE = 224
SEED = 1
RANK = 8
LR = 1e-3
ORDERS = {"contiguous": torch.contiguous_format, "channels-last": torch.channels_last}
HEADS: dict[str, dict[str, object]] = {
    "trained": {},
    "lda": {"method": "gossip_exact", "knowledge": {"use": "lda", "shrink": 0.5}},
}
Row = dict[str, Any]
Way = Callable[[Cohort], object]


class PlainNetwork(nn.Module):
    """A backbone as its library loads it, under a linear head; it takes grey uint8 images."""

    def __init__(self, model: str, order: torch.memory_format) -> None:
        super().__init__()
        self.backbone: Any
        if model.startswith("timm/"):
            import timm

            self.backbone = timm.create_model(f"hf-hub:{model}", pretrained=True, num_classes=0)
        else:
            import transformers

            self.backbone = transformers.AutoModel.from_pretrained(model)
        self.order = order
        self.head = nn.LazyLinear(len(CLASSES))
        self.eval()(torch.zeros(1, SIDE, SIDE, dtype=torch.uint8))

    def forward(self, pixels: Tensor) -> Any:
        images = ((pixels[:, None] / 255 - 0.45) / 0.225).expand(-1, 3, -1, -1)
        outputs = self.backbone(images.contiguous(memory_format=self.order))
        return self.head(getattr(outputs, "pooler_output", outputs).flatten(1))


def build_plain_features(model: str, order: torch.memory_format, batch: int) -> Way:
    """Return a plain loop that runs images through a frozen backbone."""
    network = PlainNetwork(model, order).to(memory_format=order)

    @torch.no_grad()
    def extract(cohort: Cohort) -> Tensor:
        parts = torch.split(torch.from_numpy(cohort.pixels), batch)
        return torch.cat([network(part) for part in parts])

    return extract


def build_plain_lora(model: str, order: torch.memory_format, batch: int, layers: list[str]) -> Way:
    """Return a plain loop that trains LoRA in `layers` and the head for one epoch."""
    import peft

    network = PlainNetwork(model, order)
    config = peft.LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules="|".join(layers))
    network.backbone = peft.get_peft_model(network.backbone, config)
    network.eval().to(memory_format=order)  # BatchNorm is frozen
    trained = [parameter for parameter in network.parameters() if parameter.requires_grad]
    assert len(trained) == 2 * len(layers) + 2
    optimizer = torch.optim.AdamW(trained, LR)

    def train(cohort: Cohort) -> None:
        pixels = torch.from_numpy(cohort.pixels)
        labels = torch.from_numpy(cohort.labels)
        for rows in torch.split(torch.randperm(len(labels)), batch):
            optimizer.zero_grad()
            cross_entropy(network(pixels[rows]), labels[rows]).backward()  # type: ignore[no-untyped-call]
            optimizer.step()

    return train


def prepare_twin(
    model: str, transfer: Transfer, batch: int, cache: Path
) -> Callable[[Cohort], Task]:
    """Return a function that gives a twin its images; all share one network, as in a run."""
    spec = replace(pin_model(PretrainedSpec(model, size=SIDE)), image_size=SIDE)
    made: dict[str, Any] = {}
    setup = TwinSetup(
        name="ct-01",
        data=DataShape(CLASSES, SIDE, spec, transfer),
        cohorts={},
        training_config=TrainingConfig(optimizer="adamw", lr=LR, batch=batch),
        transfer=transfer,
        seed=SEED,
        compute=ComputeSettings("fp32", "cpu"),
        last_round=0,
        preview_path=None,
        make_once=lambda key, make: made[key] if key in made else made.setdefault(key, make()),
        feature_cache=FeatureCache(site_folder=str(cache)),
    )
    return lambda cohort: Classification().build_task(
        replace(setup, cohorts={"train": cohort, "test": cohort})
    )


def draw_cohorts(images: int) -> Iterator[Cohort]:
    """Yield ever new images of noise, which no cache has seen."""
    generator = np.random.default_rng(SEED)
    while True:
        pixels = generator.integers(0, 256, (images, SIDE, SIDE), np.uint8)
        yield Cohort(pixels, np.arange(images) % len(CLASSES), "grey")


def measure_alternately(ours: Way, loops: Mapping[str, Way], images: int, repetitions: int) -> Row:
    """Time p2pftl and the loop that is fastest in a first repeat, which is not counted."""

    def time_way(way: Way, cohort: Cohort) -> float:
        started = time.process_time()
        way(cohort)
        return time.process_time() - started

    cohorts = draw_cohorts(images)
    first = next(cohorts)
    ours(first)
    best = min(loops, key=lambda name: time_way(loops[name], first))
    pairs = [
        (time_way(ours, cohort), time_way(loops[best], cohort))
        for cohort in itertools.islice(cohorts, repetitions)
    ]
    print(f"the fastest loop: {best}")
    return {
        "images": images,
        "measured": [own for own, _ in pairs],
        "reference": [loop for _, loop in pairs],
        "ratio": [own / loop for own, loop in pairs],
    }


def measure_features(model: str, folder: Path, repetitions: int, images: int = 32) -> Row:
    """Score a head on new images, whose features are computed and written to the disk."""
    give = prepare_twin(model, Head(), images, folder)

    def score(cohort: Cohort) -> None:
        task = give(cohort)
        task.score(task.initial_parameters(), "test", CurrentData(), 0)

    loops = {
        f"batch {batch}, {name}": build_plain_features(model, order, batch)
        for batch, (name, order) in itertools.product((4, 32), ORDERS.items())
    }
    row = measure_alternately(score, loops, images, repetitions)
    assert len([*folder.glob("features/*/*.safetensors")]) > repetitions
    return {"case": "features / plain loop, s", **row}


def measure_lora(
    model: str, folder: Path, repetitions: int, images: int = 16, batch: int = 8
) -> Row:
    """Train LoRA in the default layers for one round."""
    give = prepare_twin(model, Lora(rank=RANK), batch, folder)

    def train(cohort: Cohort) -> None:
        task = give(cohort)
        result = task.train_locally(task.initial_parameters(), 0, CurrentData(), None)
        assert result.samples == images

    names = give(next(draw_cohorts(images))).layout.names
    paths = (name.removeprefix("backbone.") for name in names if ".lora_A." in name)
    layers = [path.partition(".lora_A.")[0] for path in paths]
    loops = {name: build_plain_lora(model, order, batch, layers) for name, order in ORDERS.items()}
    return {
        "case": "LoRA / plain loop, s",
        **measure_alternately(train, loops, images, repetitions),
    }


def write_images(folder: Path, images: int) -> None:
    """Write noise as PNG files in class folders, about as large as slices from papers are."""
    generator = np.random.default_rng(SEED)
    for number in range(images):
        file = folder / CLASSES[number % len(CLASSES)] / f"{number}.png"
        file.parent.mkdir(parents=True, exist_ok=True)
        coarse = Image.fromarray(generator.integers(0, 256, (70, 95), np.uint8))
        coarse.resize((380, 280), Image.Resampling.BICUBIC).convert("RGB").save(file)


@dataclass(frozen=True)
class Command:
    """`p2pftl run` with a head on a frozen backbone; its runs share the cache in `folder`."""

    model: str
    data: Path
    folder: Path
    options: tuple[str, ...] = ("--executor", "local")

    def run(self, twins: int, head: str, *, memory: bool = False) -> Watched:
        """Run four rounds on a ring."""
        scenario = {
            "seed": SEED,
            "rounds": 4,
            "topology": {"use": "ring" if twins > 2 else "complete", "twins": twins},
            "data": {"use": "images", "path": str(self.data.absolute())},
            "model": self.model,
            "transfer": "head",
            **HEADS[head],
        }
        file = self.folder / "bench.yaml"
        file.write_text(yaml.safe_dump(scenario))
        command = [sys.executable, "-m", "p2pftl", "run", str(file), "--force", *self.options]
        command += ["--out", str(self.folder / "run"), "--no-report"]
        return watch(command, memory=memory, every=0.25, P2PFTL_CACHE=str(self.folder / "cache"))

    def measure_rerun(self) -> Row:
        """Run four twins with a closed-form head twice; the cache must be empty."""
        assert not (self.folder / "cache").exists()
        runs = self.run(4, "lda"), self.run(4, "lda")
        first, second = (seen.cpu(seen.started, seen.ended) for seen in runs)
        return _compare("second run / first, s", second, first)

    def measure_memory(self, head: str) -> Row:
        """Run 2 and 16 twins, both with cached features."""
        if not (self.folder / "cache").exists():
            self.run(2, head)
        runs = (self.run(twins, head, memory=True) for twins in (2, 16))
        # Shares of libraries depend on what else runs, so one process is measured by itself.
        few, many = (seen.resident if "local" in self.options else seen.memory for seen in runs)
        return _compare(f"16 twins / 2, {head} head, GB", many / 1e9, few / 1e9)


def _compare(case: str, measured: float, reference: float) -> Row:
    return {
        "case": case,
        "measured": measured,
        "reference": reference,
        "ratio": measured / reference,
    }


def measure(chosen: argparse.Namespace, root: Path) -> Iterator[Row]:
    """Yield a row for each part and model."""
    tune_own_process()
    prepare_torch()
    data = chosen.data or root / "images"
    if not chosen.data and {"rerun", "memory"} & {*chosen.parts}:
        write_images(data, chosen.images)
    for model in chosen.models:
        pin_model(PretrainedSpec(model))  # no download in a run that is timed
        folder = Path(tempfile.mkdtemp(dir=root))
        command = Command(model, data, folder, ("--executor", chosen.executor))
        parts: dict[str, list[Callable[[], Row]]] = {
            "features": [partial(measure_features, model, folder, chosen.repeat)],
            "lora": [partial(measure_lora, model, folder, chosen.repeat)],
            "rerun": [command.measure_rerun],
            "memory": [partial(command.measure_memory, head) for head in HEADS],
        }
        for part in filter(chosen.parts.__contains__, PARTS):
            yield from ({"model": model, **measure_row()} for measure_row in parts[part])


def main() -> None:
    """Print the medians and, if asked, write the figures as JSON."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("--models", nargs="+", default=MODELS, metavar="OWNER/NAME")
    options.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    options.add_argument("--repeat", type=int, default=5, help="of features and lora")
    options.add_argument("--images", type=int, default=621, help="of rerun and memory")
    options.add_argument("--data", type=Path, help="class folders to take instead")
    options.add_argument("--executor", choices=("local", "ray"), default="local")
    options.add_argument("--out", type=Path)
    chosen = options.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as name:
        for row in measure(chosen, Path(name)):
            rows.append(row)
            print_medians(row)
    if chosen.out:
        save(chosen.out, "pretrained", rows)


if __name__ == "__main__":
    main()
