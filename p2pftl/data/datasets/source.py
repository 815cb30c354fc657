"""The data source for a user's own PyTorch datasets."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Self, cast

from p2pftl.core import codes
from p2pftl.core.errors import DataError, ScenarioError
from p2pftl.core.plugins.policy_files import UserFunction
from p2pftl.core.plugins.registry import FunctionOrName
from p2pftl.core.plugins.requirements import Conflict
from p2pftl.core.plugins.user_errors import explain_user_errors
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Catalogue, Cohort, DataSource, Sample
from p2pftl.data.split import ScannerSplit

if TYPE_CHECKING:
    from p2pftl.data.datasets.catalogue import DatasetSample
    from p2pftl.data.datasets.site_dataset import SiteDataset

_NEEDS_READERS = "this setting needs p2pftl's own readers"
_CHANGES_IMAGES = f"{_NEEDS_READERS}, because a dataset's items are used unchanged"
RANGE_TOLERANCE = 0.25  # by which random transforms may exceed the range from 0 to 1


class _BuiltDatasets:
    """The datasets that this process has built. Another process starts without them."""

    datasets: Sequence[SiteDataset] = ()

    @cached_property
    def places(self) -> dict[str, int]:
        """The position of each dataset by its name, so that no site searches all of them."""
        return {one.name: place for place, one in enumerate(self.datasets)}

    def __reduce__(self) -> tuple[Any, ...]:
        return _BuiltDatasets, ()


@dataclass(frozen=True)
class UserDatasets(DataSource):
    """Your own map-style PyTorch datasets, which the twins index in place.

    Each function takes no arguments. It returns a dataset, a `DataLoader` or a `p2pftl.Data`, or a
    dictionary with one of these for each site. Every process of a run calls the functions once.

    Attributes:
        build: FILE:FUNCTION that returns the data. One dataset is divided by `split`. Datasets by
            site need `split: site`
        build_validation: FILE:FUNCTION that returns the validation data, or null to hold out
            patients of `build`
        build_test: FILE:FUNCTION that returns the test data, or null to hold out patients of
            `build`. One dataset is a test set for all sites
        build_public: FILE:FUNCTION that returns the public dataset of `fedmd`. Its items are like
            those of `build`, but their labels are ignored
        is_classified: whether the task is classification; not a key of the file
        item_shape: see `DataSource`; not a key of the file
        built: the results of the functions; not a key of the file
    """

    build: Annotated[UserFunction, FunctionOrName()]
    build_validation: Annotated[UserFunction | None, FunctionOrName()] = None
    build_test: Annotated[UserFunction | None, FunctionOrName()] = None
    build_public: Annotated[UserFunction | None, FunctionOrName()] = None
    is_classified: bool = field(default=True, compare=False, metadata={"key": False})
    item_shape: tuple[int, ...] = field(default=(), compare=False, metadata={"key": False})
    built: Any = field(
        default_factory=_BuiltDatasets, compare=False, repr=False, metadata={"key": False}
    )
    is_grey: ClassVar[bool] = True
    lazy_imports: ClassVar[tuple[str, ...]] = (
        "p2pftl.data.datasets.cohort",
        "p2pftl.data.datasets.given",
    )
    unsupported: ClassVar[Mapping[str, str]] = {
        "privacy": f"{_NEEDS_READERS}, which ensure that no patient affects another's input",
        "data.per_patient": f"{_NEEDS_READERS}, which ensure that no patient affects another",
        "previews=true": f"{_NEEDS_READERS}, which know how to show an image",
        **dict.fromkeys(
            (
                "arrivals", "data.permuted_labels", "model.windows", "model.crop", "model.blur",
                "model.mean", "model.std", "training.rescan", "training.shift", "training.flip",
                "training.views",
            ),
            _CHANGES_IMAGES,
        ),
    }  # fmt: skip

    @property
    def size(self) -> int:
        return self.item_shape[-1] if _is_square_image(self.item_shape) else 0

    @property
    def image_channels(self) -> int:
        return 3 if self.item_shape[:-2] == (3,) else 1

    def adapt_to_scenario(self, scenario: Any) -> Self:
        return replace(self, is_classified=scenario.task.is_classifier)

    def list_unused_keys(self) -> tuple[str, ...]:
        given = {"data.test": self.build_test, "data.validation": self.build_validation}
        return tuple(key for key, function in given.items() if function)

    def find_conflicts(self, scenario: Any) -> Iterator[Conflict]:
        """Yield the settings that need other data, or that change the images and labels."""
        if scenario.data.folds and self.build_test:
            problem = "cross-validation would train on the items of the given test set"
            yield Conflict("data.folds", problem, "leave out either the folds or the test set")
        if (policy := scenario.public_predictions) and (policy.public or not self.build_public):
            problem = "the public inputs need the transforms of your datasets"
            fix = "give them as a dataset, in data.build_public or in Python as public="
            yield Conflict("knowledge", problem, fix)
        for name, twin in scenario.twins.items():
            if twin.rescan and (twin.kernel or twin.dose != 1 or twin.hu_offset):
                fix = "change the items in that site's dataset, and add rescan: false"
                yield Conflict(("twins", name), _CHANGES_IMAGES, fix)
        for index, scripted in enumerate(scenario.attacks):
            if scripted.attack.poisons_data:
                fix = "use an attack on the model, such as sign_flip"
                yield Conflict(("attacks", index, "use"), _CHANGES_IMAGES, fix)

    def list_samples(self, scanners: Mapping[str, AcquisitionSettings], seed: int) -> Catalogue:
        from p2pftl.data.datasets.catalogue import list_datasets

        return list_datasets(self._build_datasets(), is_classified=self.is_classified)

    def adopt_catalogue(self, scenario: Any, catalogue: Catalogue) -> Any:
        """Return the scenario with the shape of the inputs, after checking that it suits the items.

        Raises:
            DataError: E303 or E333 if the split does not fit, E331 if the network does not
            ScenarioError: E128 if a closed-form head would see one draw of random transforms
        """
        _check_split(scenario.data.split, catalogue)
        models = (scenario.model, *scenario.own_models.values())
        if self.is_classified and not all(model.is_custom for model in models):
            _check_images(catalogue.input_facts)
        datasets = self._build_datasets()
        is_random = any(one.survey.is_random for one in datasets if one.argument == "data")
        if is_random and scenario.knowledge and scenario.knowledge.has_closed_form_head:
            problem = "a closed-form head reads each item once, but the data have random transforms"
            fix = "leave out the random transforms, or use a method that trains, such as gossip"
            raise ScenarioError(codes.CONFLICTING_SETTINGS, problem, where="data", fix=fix)
        # A common test set belongs to no site, so every twin is scored on all of it.
        if self.build_test and not datasets[-1].site and scenario.evaluate.lead == "auto":
            scenario = replace(scenario, evaluate=replace(scenario.evaluate, lead="all"))
        source = replace(self, item_shape=cast("tuple[int, ...]", catalogue.input_facts["shape"]))
        return replace(scenario, data=replace(scenario.data, source=source))

    def read(self, samples: Sequence[Sample]) -> Cohort:
        from p2pftl.data.datasets.cohort import make_cohort

        listed = cast("Sequence[DatasetSample]", samples)
        datasets = self._build_datasets()
        places = sorted(self.built.places[name] for name in {sample.file for sample in listed})
        return make_cohort([datasets[place] for place in places], listed, self.item_shape)

    def read_public_items(self) -> Cohort:
        """Return the items of `build_public`.

        Raises:
            DataError: E3xx if they are random, or unlike the other items
        """
        from p2pftl.data.datasets.catalogue import list_public_items
        from p2pftl.data.datasets.cohort import make_cohort

        assert self.build_public is not None
        public = _build(self.build_public, "public")
        samples = list_public_items(public, self.item_shape)
        return make_cohort(public, samples, self.item_shape)

    def count_public_copies(self) -> int:
        """Count the items of `build_public` whose input is also in another dataset."""
        from p2pftl.data.datasets.catalogue import count_copies

        assert self.build_public is not None
        return count_copies(_build(self.build_public, "public"), self._build_datasets())

    def describe_preprocessing(self) -> dict[str, object]:
        return {"stretch": False}

    def _build_datasets(self) -> Sequence[SiteDataset]:
        """Call the user's functions, once in each process."""
        built: _BuiltDatasets = self.built
        if not built.datasets:
            parts = {
                "data": self.build,
                "validation": self.build_validation,
                "test": self.build_test,
            }
            lists = [_build(function, name) for name, function in parts.items() if function]
            built.datasets = [one for datasets in lists for one in datasets]
        return built.datasets


def _build(function: UserFunction, argument: str) -> list[SiteDataset]:
    from p2pftl.data.datasets.generators import use_seed
    from p2pftl.data.datasets.site_dataset import open_datasets

    # A function may draw random numbers, as `random_split` does. All processes need the same ones.
    with use_seed(0), explain_user_errors(argument):
        return open_datasets(function.import_function()(), argument)


def _check_split(split: Any, catalogue: Catalogue) -> None:
    has_sites = any(sample.site for sample in catalogue.samples)
    if has_sites and not isinstance(split, ScannerSplit):
        problem = "the data are given by site, but the split would mix the sites"
        fix = "set data.split: site, or give one dataset, such as a ConcatDataset"
        raise DataError(codes.SCANNER_MISMATCH, problem, where="data.split", fix=fix)
    if split.needs_classes and len(catalogue.classes) < 2:
        problem = "the split divides patients by class, but the data have no labels"
        fix = "pass p2pftl.Data(dataset, labels=...), or use the split iid or quantity"
        raise DataError(codes.INVALID_LABEL, problem, where="data.split", fix=fix)


def _is_square_image(shape: tuple[int, ...]) -> bool:
    return len(shape) == 3 and shape[0] in (1, 3) and shape[1] == shape[2]


def _check_images(facts: Mapping[str, Any]) -> None:
    """Check that the inputs suit the built-in and pretrained networks, which normalise them."""
    shape = facts["shape"]
    low, high = facts["range"]
    if not _is_square_image(shape) or low < -RANGE_TOLERANCE or high > 1 + RANGE_TOLERANCE:
        raise DataError(
            codes.INVALID_ARRAY_SHAPE,
            f"the inputs are {list(shape)} from {low:g} to {high:g}, but a network that is chosen"
            " by name takes square images [1 or 3, H, H] from 0 to 1, and normalises them itself",
            where="model",
            fix="resize and scale the images without normalising them, or pass your own network",
        )
