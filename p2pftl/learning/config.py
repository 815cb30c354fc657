"""Scenario settings for learning. Imports no torch, so that a scenario is read quickly."""

import json
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal

from annotated_types import Ge, Gt, Interval, Le, Lt

from p2pftl.core import codes
from p2pftl.core.errors import ScenarioError
from p2pftl.core.metrics import Metric, MetricSet
from p2pftl.core.plugins.given_objects import GivenObject
from p2pftl.core.plugins.policy_files import NetworkFile, UserFunction
from p2pftl.core.plugins.registry import FunctionOrName
from p2pftl.core.plugins.requirements import Component, Conflict, Requires
from p2pftl.core.utils.cache_folder import get_cache_folder
from p2pftl.data.columns import Covariate
from p2pftl.data.datasets.arguments import LoaderSettings
from p2pftl.learning.transfer import Transfer

TORCHVISION_BACKBONES = ("squeezenet1_1", "mobilenet_v3_small", "resnet18")
Backbone = Literal[
    "compact", "squeezenet1_1", "squeezenet1_1_linear", "mobilenet_v3_small", "resnet18"
]
Embedding = Literal["last", "all", "stages", "centre"]
WindowName = Literal["lung", "soft_tissue", "bone", "brain", "liver"]
CT_WINDOWS: dict[WindowName, tuple[float, float]] = {
    "lung": (-600.0, 1500.0),
    "soft_tissue": (40.0, 400.0),
    "bone": (400.0, 1800.0),
    "brain": (40.0, 80.0),
    "liver": (60.0, 160.0),
}
"""Centre and width in HU of the windows that radiologists use."""
Precision = Literal["fp32", "bf16"]
Device = Literal["cpu", "cuda"]
DeviceChoice = Literal["cpu", "cuda", "auto"]
MAX_COVARIATE_INPUTS = 100  # private class statistics have 128 axes in all
CLASSIFICATION_METRICS = MetricSet(
    (
        Metric("accuracy"),
        Metric("auroc", "AUROC", description="one against the rest, mean over the classes"),
        Metric("f1", "F1", description="mean over the classes"),
        Metric("balanced_accuracy", description="mean recall over the classes that occur"),
        Metric("precision", description="mean over the classes"),
        Metric("recall", description="mean over the classes"),
        Metric("loss", "cross-entropy", higher_is_better=False, is_share=False),
    )
)
"""The metrics that `learning/metrics.py` computes."""


@dataclass(frozen=True)
class ModelSpec:
    """A backbone and its initial weights.

    Attributes:
        backbone: the network. `compact` is a small built-in CNN, and the others come from
            torchvision. `squeezenet1_1_linear` omits the ReLU after SqueezeNet's last layer
        weights: initial weights: null (random, from the seed), a path ending in .safetensors,
            SYNTHETIC_CT_V2 (`compact` pretrained on synthetic CT, installed with p2pftl), or the
            name of torchvision weights, such as DEFAULT, which are downloaded
        head: whether to load the head from `weights` too, provided that the number of classes
            matches. Otherwise the head is initialised randomly
        embedding: the input of the head. `last` is the output of the last layer group before the
            head. `all` concatenates the average-pooled outputs of all groups, each scaled to a root
            mean square of 1, and uses a linear head (Head2Toe, Evci et al. 2022). `stages` takes
            the mean, the standard deviation and the centre mean of up to four groups, and omits the
            later ones. `centre` takes only their centre means. With ImageNet weights,
            the default is `stages`
        windows: one CT window per input channel: lung, soft_tissue, bone, brain, liver, or [centre,
            width] in HU. If empty, every channel uses `data.window`
        crop: fraction of the image's width and height kept by a centre crop, which is then enlarged
            to full size. 0.5 suits a small, centred lesion
        blur: standard deviation of a Gaussian blur of every input, in pixels of `data.size`. It is
            a layer of the model. 1 hides much of the difference between CT kernels
        covariates: columns of `data.manifest` that the head receives in addition to the image, each
            with its encoding: `{range: [3, 30], log: true}` for numbers, or `{categories: [F, M]}`
        sha256: expected SHA-256 of the initial weights file. Any other file is refused. A run
            records the hash in its saved scenario
        volume_slices: number of slices of a 3D input, or 0 for 2D; not a key of the file
        image_size: side of the images in pixels; not a key of the file
        image_channels: 3 for colour images, else 1; not a key of the file
        item_shape: see `DataSource`; not a key of the file
    """

    backbone: Backbone = "compact"
    weights: str | None = None
    head: bool = False
    embedding: Embedding = "last"
    windows: tuple[WindowName | tuple[float, Annotated[float, Gt(0)]], ...] = field(
        default=(), kw_only=True
    )
    crop: Annotated[float, Interval(ge=0.1, le=1)] = field(default=1.0, kw_only=True)
    blur: Annotated[float, Interval(ge=0, le=5)] = field(default=0.0, kw_only=True)
    covariates: dict[str, Covariate] = field(default_factory=dict, kw_only=True, hash=False)
    sha256: str | None = field(default=None, kw_only=True)
    volume_slices: int = field(default=0, kw_only=True, metadata={"key": False})
    image_size: int = field(default=0, kw_only=True, compare=False, metadata={"key": False})
    image_channels: int = field(default=1, kw_only=True, metadata={"key": False})
    item_shape: tuple[int, ...] | None = field(
        default=None, kw_only=True, compare=False, metadata={"key": False}
    )
    metrics: ClassVar[MetricSet] = CLASSIFICATION_METRICS
    is_custom: ClassVar[bool] = False

    def __post_init__(self) -> None:
        for name, covariate in self.covariates.items():
            covariate.check(name)
        if self.covariate_width > MAX_COVARIATE_INPUTS:
            problem = f"the covariates add more than {MAX_COVARIATE_INPUTS} inputs to the head"
            fix = "use fewer covariates, or merge categories"
            raise ScenarioError(codes.OUT_OF_RANGE, problem, fix=fix)

    @property
    def lazy_imports(self) -> tuple[str, ...]:
        """The libraries that building the network will import."""
        return ("torchvision",) if self.base_architecture in TORCHVISION_BACKBONES else ()

    @property
    def covariate_width(self) -> int:
        """Number of inputs that `covariates` add to the head."""
        return sum(covariate.width for covariate in self.covariates.values())

    @property
    def base_architecture(self) -> str:
        """Name of the base architecture whose pretrained weights this backbone can load."""
        return "squeezenet1_1" if self.backbone == "squeezenet1_1_linear" else self.backbone

    @property
    def is_pretrained(self) -> bool:
        """Whether the initial weights may come from earlier training."""
        return self.weights is not None

    @property
    def window_ranges(self) -> list[tuple[float, float]]:
        """Lowest and highest HU of each of `windows`."""
        windows = (CT_WINDOWS[part] if isinstance(part, str) else part for part in self.windows)
        return [(centre - width / 2, centre + width / 2) for centre, width in windows]

    @property
    def covering_window(self) -> tuple[float, float]:
        """Centre and width of the narrowest CT window that covers all `windows`.

        Images are loaded in this window.
        """
        lows, highs = zip(*self.window_ranges, strict=True)
        return (min(lows) + max(highs)) / 2, max(highs) - min(lows)

    def compute_crop_margin(self, size: int) -> int:
        """Return the pixels that `crop` cuts from each edge of an image `size` pixels wide."""
        return round(size * (1 - self.crop) / 2)

    def get_input_shape(self, size: int) -> tuple[int, ...]:
        """Return the shape of one input that is `size` pixels wide, channels first."""
        if self.item_shape:
            return self.item_shape
        sides = (self.volume_slices, size, size) if self.volume_slices else (size, size)
        return self.image_channels, *sides


@dataclass(frozen=True)
class CustomModelSpec(ModelSpec):
    """A custom network, or one from a library, and its initial weights.

    Attributes:
        backbone: MODULE:NAME of a class or function that returns a `torch.nn.Module`; not a key of
            the file, which calls it `use`
        embedding: always `last`; not a key of the file
        weights: .safetensors file with the initial weights. null keeps the weights that the network
            is built with
        head: whether to load the head from `weights` too. Otherwise the head keeps the values that
            it is built with
        layers: name of the first module of each layer group, from input to output. The last group
            is the head. If empty, up to 6 groups are formed in execution order
        mean: mean for input normalisation, per channel, from 0 to 1. null uses the network's
            `pretrained_cfg` (timm) if present, ImageNet's mean for three channels, and otherwise
            0.5. The items of your own datasets are never normalised
        std: standard deviation for input normalisation. null chooses it like `mean`, with 0.35 as
            the last resort
        output: index or name of the output that holds the logits, if the network returns several
        arguments: arguments of the class or function, as a JSON object; not a key of the file,
            which has them beside the other keys
        file: Python file or object that defines the network, or null for an installed package; not
            a key of the file
        is_saved: whether the weights come from a model file, so that the library must not download
            any; not a key of the file
    """

    backbone: str = field(default="", metadata={"key": False})  # type: ignore[assignment]
    embedding: Embedding = field(default="last", metadata={"key": False})
    layers: tuple[str, ...] = ()
    mean: tuple[float, ...] | None = None
    std: tuple[Annotated[float, Gt(0)], ...] | None = None
    output: str | int | None = None
    arguments: str = field(default="{}", metadata={"key": False})
    file: NetworkFile | GivenObject | None = field(default=None, metadata={"key": False})
    is_saved: bool = field(default=False, metadata={"key": False})
    is_custom: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        _check_normalisation(self.mean, self.std)

    @property
    def is_pretrained(self) -> bool:
        return True  # the network's code may load pretrained weights

    @property
    def constructor_call(self) -> str:
        """The constructor call as text, such as `my_file:MyNet(width=8)`."""
        arguments = ", ".join(f"{key}={value}" for key, value in json.loads(self.arguments).items())
        return f"{self.backbone}({arguments})"


@dataclass(frozen=True)
class PretrainedSpec(ModelSpec):
    """A backbone from timm, transformers or torchvision, with a new linear head.

    Attributes:
        backbone: OWNER/NAME on the Hugging Face Hub, or a name of torchvision; not a key of the
            file, which calls it `use`
        weights: .safetensors file to use instead of the hub's weights. For torchvision, this may
            also be a weights name such as DEFAULT, or null for random weights
        head: whether to load the head from `weights` too, which must then be a p2pftl model file
        embedding: the input of the head. `stages` is the mean, the standard deviation and the
            centre mean of four stages. `centre` is their centre means alone, for a finding that is
            always centred. `all` is the mean of every stage, and `last` the backbone's final output
        levels: number of depths, counted from the input, whose features the head receives. null
            leaves this to `embedding`. `transfer` treats the backbone as ending at the last of
            them. Class statistics grow with the square of the embedding's width. A U-Net's encoder
            halves the resolution this many times, by default 3
        revision: branch, tag or commit on the hub. A run records the commit in its saved scenario
        config_file: config.json to take instead of the hub's
        config_sha256: expected hash of the settings in config.json. Any other settings are refused.
            A run records the hash in its saved scenario
        size: side length in pixels to which images are resized. null uses the model's configuration
        mean: mean for input normalisation, per channel, from 0 to 1. null uses the model's
            configuration
        std: standard deviation for input normalisation, per channel. null uses the model's
            configuration
        architecture: content of its config.json, once it is read; not a key of the file
        hub_files: config.json and weights in the hub's cache; not a key of the file
        sets_data_size: whether `data.size` is to become `size`; not a key of the file
    """

    backbone: str = field(default="", metadata={"key": False})  # type: ignore[assignment]
    embedding: Embedding = "stages"
    levels: Annotated[int, Ge(1)] | None = None
    revision: str | None = None
    config_file: str | None = None
    config_sha256: str | None = None
    size: Annotated[int, Interval(ge=16, le=2048)] | None = None
    mean: tuple[float, ...] | None = None
    std: tuple[Annotated[float, Gt(0)], ...] | None = None
    architecture: str = field(default="{}", repr=False, metadata={"key": False})
    hub_files: tuple[str, ...] = field(default=(), compare=False, metadata={"key": False})
    sets_data_size: bool = field(default=False, compare=False, metadata={"key": False})

    def __post_init__(self) -> None:
        super().__post_init__()
        _check_normalisation(self.mean, self.std)

    @property
    def library(self) -> str:
        """The library that builds the backbone, once `pin_model` has read its configuration."""
        if self.is_torchvision:
            return "torchvision"
        return "timm" if "pretrained_cfg" in json.loads(self.architecture) else "transformers"

    @property
    def lazy_imports(self) -> tuple[str, ...]:
        network = "p2pftl.learning.networks.pretrained.network"
        if self.library == "transformers":  # its top level imports almost nothing
            return network, "transformers.modeling_utils"
        return network, self.library

    @property
    def is_torchvision(self) -> bool:
        """Whether `backbone` names a torchvision model rather than a hub model or a folder."""
        return "/" not in self.backbone

    @property
    def is_pretrained(self) -> bool:
        return self.weights is not None or not self.is_torchvision

    @property
    def checkpoint(self) -> str | None:
        """The weights to load: the user's choice, else the downloaded file, else None."""
        return self.weights or (self.hub_files[1] if self.hub_files[1:] else None)


def _check_normalisation(mean: tuple[float, ...] | None, std: tuple[float, ...] | None) -> None:
    """Raise E118 if `mean` or `std` is empty, or if their channel counts do not match."""
    lengths = {len(values) for values in (mean, std) if values is not None}
    if 0 in lengths or len(lengths - {1}) > 1:
        raise ScenarioError(
            codes.OUT_OF_RANGE,
            "mean and std must have one number for each channel, or one for all",
            fix="for example mean: [0.5], std: [0.25]",
        )


MAX_THREADS = 256


@dataclass(frozen=True)
class ComputeSettings:
    """Number format, device and threads of the network's computations.

    Attributes:
        precision: number format for the inputs of convolutions and matrix products outside the
            head: fp32, bf16 (bfloat16), or auto (bf16 if it was measured to be faster on this type
            of processor). Parameters, gradients, normalisation, logits and loss always use fp32
        device: cpu, cuda (an NVIDIA GPU), or auto (the GPU if a trial on it works)
        threads: number of threads with which a twin trains and scores. Each number rounds
            differently, and so gives another digest
    """

    precision: Precision | Literal["auto"] = "fp32"
    device: Device | Literal["auto"] = "auto"
    threads: Annotated[int, Ge(1), Le(MAX_THREADS)] = 1


def _require_for_drift(key: str, is_allowed: Callable[[Any], object], fix: str) -> Requires:
    because = "training.drift_correction requires merging by averaging whole, trained models"
    return Requires(key, is_allowed, because, f"use {fix}, or training.drift_correction: 0")


def _is_mean(policy: object) -> bool:
    return bool(vars(type(policy)).get("is_mean"))  # not inherited: a subclass may merge otherwise


_DRIFT_REQUIREMENTS = (
    _require_for_drift("aggregator", _is_mean, "aggregator: weighted_mean"),
    _require_for_drift("cloud.coordinator", _is_mean, "cloud: fedavg"),
    _require_for_drift(
        "knowledge",
        lambda knowledge: knowledge is None or knowledge.has_closed_form_head,
        "knowledge: null or lda",
    ),
    _require_for_drift(
        "algorithm",
        lambda algorithm: algorithm is None or not algorithm.sends,
        "an algorithm that sends only the model",
    ),
)


_NEEDS_LOOP = "this setting acts in p2pftl's training loop, which training.function replaces"
_LOOP_SETTINGS = (
    "privacy", "algorithm", "model.covariates", "compute.precision",
    *(
        f"training.{key}"
        for key in (
            "optimizer", "optimizer_args", "reset_optimizer", "decay", "schedule", "warmup",
            "momentum", "weight_decay", "max_gradient_norm", "loss", "proximal", "drift_correction",
            "shift", "flip", "rescan", "augment", "views",
        )
    ),
)  # fmt: skip
_FUNCTION_REQUIREMENTS = (
    Requires(
        "knowledge",
        lambda knowledge: knowledge is None or knowledge.has_closed_form_head,
        _NEEDS_LOOP,
        "use a method that averages parameters, such as gossip or fedavg",
    ),
    Requires(
        "transfer",
        lambda transfer: type(transfer).loss is Transfer.loss,
        "its loss term acts in p2pftl's training loop, which training.function replaces",
        "add the term to the loss in your function",
    ),
    Requires(
        "task",
        lambda task: task.allows_training_function,
        "the task's batches and loss are part of p2pftl's training loop, which training.function"
        " replaces",
        "use classification, or custom with your own function `evaluate`",
    ),
)


@dataclass(frozen=True)
class TrainingConfig(Component):
    """Hyperparameters of local training in one round.

    Attributes:
        function: FILE:FUNCTION of your own training loop, `train(network, loader, round)`, or null
            for the built-in loop. The loader follows `batch`, `epochs` and `steps`
        optimizer: sgd, adam, adamw, or the name of another torch.optim class (case-insensitive)
        lr: learning rate in the first round after the warm-up. The default is that of sgd. Any
            other optimizer has PyTorch's default, such as 0.001 for adam
        decay: factor by which the learning rate is multiplied in each round after the warm-up
        momentum: momentum, for optimizers that support it. null means 0.9 for sgd and PyTorch's
            default otherwise
        weight_decay: weight decay of all trained parameters, decoupled for adamw. null means
            PyTorch's default, which is 0.01 for adamw and 0 for sgd and adam
        batch: images per step. The default is that of your own `DataLoader`, if you give one
        epochs: passes over the twin's training images
        steps: number of batches per round. If set, it replaces `epochs`
        reset_optimizer: whether to reset the optimizer's state, such as momentum, in each round
        seconds_per_sample: simulated time of training the whole network on one image, on a twin of
            speed 1, in seconds. A frozen backbone whose features are cached takes a third of that,
            once for each image
        shift: maximum random shift of an image in each direction, in pixels. A new shift is drawn
            each time the image is used
        flip: whether to mirror images left to right at random, half of the time
        rescan: weight of a randomly blurred or sharpened, noisier copy of each training image,
            relative to the image. It makes a model depend less on the scanner. Use 1, or 4 if
            scanner and label are confounded. A closed-form head is penalised for scoring the copy
            differently, and trained models use it as augmentation. 0 turns it off
        views: number of fixed augmentations per image. Epoch e of round r uses number (r + e) mod
            views, so the output of frozen layers can be cached. null draws a new augmentation each
            time
        loss: cross_entropy, balanced or FILE:FUNCTION. balanced corrects for class imbalance by
            adding the log of the twin's class frequencies to the logits (balanced softmax, Ren et
            al. 2020, eq. 4). FILE:FUNCTION replaces the task's loss, and is called with the outputs
            and targets of a batch
        augment: a custom augmentation as FILE:FUNCTION, applied after the built-in ones. It
            receives the images and targets of a batch and a random generator, and returns new
            images and targets
        optimizer_args: further arguments of the torch.optim class, such as betas or nesterov
        schedule: learning rate schedule after the warm-up: constant (apart from `decay`), or
            cosine, which anneals the rate round by round so that it would reach 0 after the last
            round
        warmup: number of rounds at the start in which the learning rate rises linearly towards `lr`
        max_gradient_norm: maximum L2 norm of the gradient over all trained parameters (gradient
            clipping). null uses the task's default limit, if any
        drift_correction: fraction, such as 0.5, of the difference between a twin's trained and
            merged model that later training steps compensate for. It needs no extra messages. 0
            turns the correction off
        proximal: the weight mu of the FedProx term, which keeps the trained parameters near their
            values at the start of the round. 0 turns the term off
        rounds: number of rounds of the run; not a key of the file
        has_default_batch: whether a `DataLoader` may replace `batch`; not a key of the file
        loader: the settings of the user's training `DataLoader`, if any; not a key of the file
    """

    function: Annotated[UserFunction | None, FunctionOrName()] = field(default=None, kw_only=True)
    optimizer: str = "sgd"
    lr: Annotated[float, Gt(0), Le(100)] = 0.05
    decay: Annotated[float, Gt(0), Le(1)] = 1.0
    momentum: Annotated[float, Ge(0), Lt(1)] | None = None
    weight_decay: Annotated[float, Interval(ge=0, le=10)] | None = None
    batch: Annotated[int, Interval(ge=1, le=4096)] = 16
    epochs: Annotated[int, Interval(ge=1, le=10_000)] = 1
    steps: Annotated[int, Interval(ge=1, le=1_000_000)] | None = None
    reset_optimizer: bool = True
    seconds_per_sample: Annotated[float, Gt(0), Le(86_400)] = 0.05
    shift: Annotated[int, Interval(ge=0, le=64)] = 0
    flip: bool = False
    rescan: Annotated[float, Interval(ge=0, le=10)] = field(default=0.0, kw_only=True)
    views: Annotated[int, Interval(ge=1, le=1000)] | None = None
    loss: Annotated[str | UserFunction, FunctionOrName(("cross_entropy", "balanced"))] = (
        "cross_entropy"
    )
    augment: Annotated[UserFunction | None, FunctionOrName()] = None
    optimizer_args: dict[str, Any] = field(default_factory=dict, hash=False)
    schedule: Literal["constant", "cosine"] = "constant"
    warmup: Annotated[int, Ge(0)] = 0
    max_gradient_norm: Annotated[float, Gt(0)] | None = None
    drift_correction: Annotated[float, Interval(ge=0, le=1)] = 0.0
    proximal: Annotated[float, Interval(ge=0, le=1000)] = 0.0
    rounds: int = field(default=0, metadata={"key": False})
    has_default_batch: bool = field(default=False, metadata={"key": False})
    loader: LoaderSettings | None = field(default=None, metadata={"key": False})

    def __post_init__(self) -> None:
        """Convert the optimizer's name to lower case."""
        object.__setattr__(self, "optimizer", self.optimizer.lower())

    @property
    def requires(self) -> tuple[Requires, ...]:
        """The requirements that these settings place on other scenario keys."""
        if self.function:
            return _FUNCTION_REQUIREMENTS
        return _DRIFT_REQUIREMENTS if self.drift_correction else ()

    @property
    def unsupported(self) -> Mapping[str, str]:
        """The scenario settings that these settings rule out, as in `TaskPolicy`."""
        return dict.fromkeys(_LOOP_SETTINGS, _NEEDS_LOOP) if self.function else {}

    @property
    def has_standard_optimizer(self) -> bool:
        """Whether the optimizer is SGD, Adam or AdamW without any `optimizer_args`."""
        return self.optimizer in ("sgd", "adam", "adamw") and not self.optimizer_args

    @property
    def lazy_imports(self) -> tuple[str, ...]:
        """The modules that training imports on first use."""
        uses_optimizer_class = self.function or not self.has_standard_optimizer
        return ("p2pftl.learning.preload_compiler",) if uses_optimizer_class else ()

    @property
    def shuffles(self) -> bool:
        """Whether each epoch has a new order. Only the user's own loader can turn that off."""
        return self.loader is None or self.loader.shuffle

    @property
    def optimizer_arguments(self) -> dict[str, Any]:
        """Keyword arguments for the torch.optim class, except the learning rate."""
        keys = {"momentum": self.momentum, "weight_decay": self.weight_decay}
        defaults = {"sgd": {"momentum": 0.9}, "adamw": {"weight_decay": 0.01}}
        return {
            **defaults.get(self.optimizer, {}),
            **{key: value for key, value in keys.items() if value is not None},
            **self.optimizer_args,
        }

    def with_loader(self, loader: LoaderSettings) -> TrainingConfig:
        """Return a copy that forms batches as the user's loader does. A stated `batch` wins."""
        batch = loader.batch_size if self.has_default_batch else self.batch
        return replace(self, batch=batch, loader=loader)

    def at_round(self, round: int) -> TrainingConfig:
        """Return a copy whose `lr` is the scheduled learning rate of `round` (from 0).

        The rate depends on the round alone, so it is the same for twins with different numbers of
        steps, and constant within a round, as SCAFFOLD assumes. It is never 0.
        """
        if self.decay == 1.0 and self.schedule == "constant" and not self.warmup:
            return self
        if self.rounds:  # a federation without a last round repeats the schedule
            round %= self.rounds
        if round < self.warmup:
            factor = (round + 1) / (self.warmup + 1)
        elif self.schedule == "cosine":
            progress = (round - self.warmup) / (self.rounds - self.warmup)
            factor = (1 + math.cos(math.pi * progress)) / 2
        else:
            factor = self.decay ** (round - self.warmup)
        return replace(self, lr=self.lr * factor, decay=1.0, schedule="constant", warmup=0)

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        """Yield conflicts between training keys.

        Checks that need torch are in `check_optimizer`.
        """
        if self.augment is not None and self.views is not None:
            problem = "training.views needs fixed augmentations, but `augment` draws new ones"
            yield Conflict("training.views", problem)
        for key in sorted(self.optimizer_args.keys() & {"lr", "momentum", "weight_decay"}):
            problem = f"{key} cannot be set in optimizer_args, because it has a separate key"
            yield Conflict("training.optimizer_args", problem, f"use training.{key}")
        if self.momentum is not None and self.optimizer in ("adam", "adamw"):
            fix = "remove training.momentum, or use optimizer_args: {betas: [0.9, 0.999]}"
            problem = f"{self.optimizer} has betas instead of momentum"
            yield Conflict("training.momentum", problem, fix)
        if self.decay < 1 and self.schedule == "cosine":
            problem = (
                "`decay` and `schedule: cosine` both lower the learning rate, so only one may "
                "be set"
            )
            yield Conflict("training.decay", problem, "keep one of them")
        if self.warmup >= self.rounds:
            problem = f"the warm-up must be shorter than the run (rounds: {self.rounds})"
            fix = "training.warmup counts rounds, not steps: lower it, or add rounds"
            yield Conflict("training.warmup", problem, fix)
        rate_changes = self.decay < 1 or self.schedule != "constant" or self.warmup > 0
        if self.optimizer == "rprop" and rate_changes and not self.reset_optimizer:
            problem = "rprop reads the learning rate only when the optimizer is reset"
            fix = "set training.reset_optimizer: true, or remove decay, schedule and warmup"
            yield Conflict("training.reset_optimizer", problem, fix)


@dataclass(frozen=True)
class FeatureCache:
    """Settings of the cache for the output of frozen layers.

    The cache affects only the speed of a run, never its results.

    Attributes:
        cache: whether to cache features
        memory: memory for cached features, MB per process
        disk: whether to store the features from a pretrained, frozen backbone on disk, so that
            later runs can reuse them. They go to the folder `features` in $P2PFTL_CACHE (default:
            ~/.cache/p2pftl). Features are patient data
        site_folder: the folder that a live site uses for its cache; not a key of the file
    """

    cache: bool = True
    memory: Annotated[float, Interval(ge=0, le=1_000_000)] = 1000.0
    disk: bool = True
    site_folder: str = field(default="", compare=False, metadata={"key": False})


def find_feature_folder(model: ModelSpec, settings: FeatureCache) -> Path | None:
    """Return the folder for cached features, or None if they are not stored on disk.

    Features from a randomly initialised backbone are not stored, as they fit only one seed.
    """
    if not (model.is_pretrained and settings.cache and settings.disk):
        return None
    return get_cache_folder(settings.site_folder) / "features"
