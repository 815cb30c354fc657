"""Reader for the volume and the masks of one case, whatever their formats."""

import hashlib
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import ClassVar

import numpy as np

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cache.decode_cache import DecodeCache, DecodedItem
from p2pftl.data.cohort import Window
from p2pftl.data.findings import SkipReason
from p2pftl.data.stored_scan import Rescanner
from p2pftl.data.volumes.accounts import Account, VoxelOutcome
from p2pftl.data.volumes.cases import Case, make_missing_mask_error
from p2pftl.data.volumes.cohort import OriginalMasks
from p2pftl.data.volumes.dicom_masks import (
    check_mask_references_series,
    read_contours,
    read_segments,
)
from p2pftl.data.volumes.dicom_series import FileKind
from p2pftl.data.volumes.formats import (
    LabelMap,
    get_stem,
    is_volume_file,
    name_mask_file,
    read_label_maps,
)
from p2pftl.data.volumes.geometry import Array, Geometry
from p2pftl.data.volumes.grid import (
    Grid,
    choose_grid,
    pad_to_grid,
    reorient,
    resample_image,
    resample_labels,
    restore_labels,
)
from p2pftl.data.volumes.mask_choice import MaskSelector
from p2pftl.data.volumes.picture_masks import (
    fit_mask_to_picture,
    list_written_labels,
    read_picture_mask,
)
from p2pftl.data.volumes.pictures import PICTURE
from p2pftl.data.volumes.regions import (
    Region,
    build_label_map,
    count_overlaps,
    intersect_boxes,
    join_regions,
    sample_intensities,
    split_label_map,
)
from p2pftl.data.volumes.structures import FoundStructures
from p2pftl.data.volumes.undrawn import (
    SKIPPED,
    UNDRAWN,
    fills_slices,
    find_skipped_slices,
    find_skipping_axis,
)
from p2pftl.data.volumes.volume_finder import MASK_KINDS, VOLUME_FILE, VolumeFinder
from p2pftl.data.volumes.volume_reader import (
    VolumeDecoder,
    VolumeFiles,
    VolumeMetadata,
    find_network_box,
    read_volume,
    rescan_volume,
)

HIDDEN_SHARE = 0.5  # of the voxels of a structure
_OTHER_SERIES = SkipReason(codes.SERIES_SELECTION, "left out: masks of a series that is not used")


def find_case_files(case: Case, finder: VolumeFinder) -> VolumeFiles | None:
    """Find the volume and the mask files of a case, identifying them by their content.

    Returns:
        The files, or None if `finder` has skipped all series of the case.

    Raises:
        DataError: E301, E307, E308; E341 unless there is one volume, E343 without a mask
    """
    images = finder.identify_files(case.image, case.where)
    listed = [finder.identify_files(path, case.where) for path in case.masks]
    masks = {path: kind for kinds in listed for path, kind in kinds.items()}
    places = {path: place for place, kinds in enumerate(listed) for path in kinds}
    # DICOM masks refer to their series, which helps to choose among several series.
    references = frozenset[str]().union(*(kind.references for kind in masks.values()))
    volumes = finder.find_volumes(images, case.image, case.where, references)
    if not volumes and (finder.broken == "skip" or any(k.name == "CT" for k in images.values())):
        return None
    if len(volumes) != 1:
        raise DataError(
            codes.INVALID_VOLUME,
            f"the patient case holds {len(volumes)} CT volumes, but needs exactly one",
            where=case.where,
            fix="provide one DICOM series (data.series chooses among several), or a file"
            " ct.nii.gz or image.nii.gz",
        )
    masks = {
        p: kind for p, kind in masks.items() if kind.name in MASK_KINDS and p != volumes[0].file
    }
    own = select_masks_of_series(masks, {images[path].series for path in volumes[0].paths})
    finder.notes.reasons["files"] += [_OTHER_SERIES] * (len(masks) - len(own))
    mask_files = {path: kind.name for path, kind in own.items()}
    if not mask_files:
        raise make_missing_mask_error(case.where)
    return replace(
        volumes[0],
        channel=case.channel,
        masks=mask_files,
        structures=case.structures,
        mask_values=case.mask_values,
        mask_places=tuple(places[path] for path in mask_files),
        undrawn=case.undrawn,
    )


def select_masks_of_series(
    masks: Mapping[Path, FileKind], series: Collection[str]
) -> Mapping[Path, FileKind]:
    """Leave out the masks that refer only to other series, such as a PET, unless all do."""
    own = {
        path: kind
        for path, kind in masks.items()
        if not kind.references or not kind.references.isdisjoint(series)
    }
    return own or masks


def find_picture_files(case: Case, finder: VolumeFinder) -> VolumeFiles:
    """Return the files of a case that is a picture, or raise E330 if it is a CT volume."""
    finder.notes.totals["files"] += 1
    if is_volume_file(case.image):
        problem = "the file is a volume, but data.pictures is set"
        raise DataError(codes.UNREADABLE_IMAGE, problem, where=case.where, fix="remove the key")
    names = dict(zip(case.masks, case.mask_names, strict=True))
    return VolumeFiles(
        case.where,
        case.image,
        masks=dict.fromkeys(names, PICTURE),
        structures=case.structures,
        mask_values=case.mask_values,
        mask_places=tuple(range(len(names))),
        mask_names=tuple(names.values()),
        row=case.row,
        undrawn=case.undrawn,
    )


@dataclass(frozen=True)
class CaseMetadata:
    """Geometry and mask statistics found while decoding one case.

    Attributes:
        grid: the training grid. Before resampling it is None, `overlaps` is empty, and `account`
            has only the outcomes of reading the masks.
        boxes: bounding box of each structure in the masks, as (start, stop) along each axis
        sizes: number of voxels of each structure
        overlaps: two structure numbers (from 1) and their shared voxels, see `count_overlaps`
        checksum: hash of the voxels and positions of the volume and the masks
        values, palette, has_colours, has_separate_files: see `FoundStructures`
        undrawn_box: bounding box of the voxels that nobody has drawn, or () without any
    """

    volume: VolumeMetadata
    grid: Grid | None
    boxes: Mapping[str, tuple[tuple[int, int], ...]]
    sizes: Mapping[str, int]
    overlaps: tuple[tuple[int, int, int], ...]
    account: Account
    checksum: bytes
    values: Mapping[str, int]
    palette: tuple[tuple[int, int], ...]
    has_colours: bool
    has_separate_files: bool
    undrawn_box: tuple[tuple[int, int], ...] = ()


@dataclass(frozen=True)
class CaseReader(VolumeDecoder[CaseMetadata]):
    """Read a volume and its masks on their original voxels, which needs no spacing and no window.

    The arrays are "image" (int16 HU), and the `Region.bits` of each structure, "region NAME", and
    of any voxels that nobody has drawn, "undrawn".

    Attributes:
        patterns: regular expression for the mask names of each structure, in label order
        automatic_masks: whether to use automatically generated masks, see `mask_choice`
        normalise: whether "image" has grey levels instead, see `normalisation`
    """

    patterns: Mapping[str, str]
    automatic_masks: bool
    normalise: bool = False
    types: ClassVar[tuple[type, ...]] = (CaseMetadata, VolumeMetadata, Geometry, Grid)
    is_temporary: ClassVar[bool] = True

    def decode(
        self, item: VolumeFiles, rescan: Rescanner | None = None
    ) -> DecodedItem[CaseMetadata]:
        hu, volume = read_volume(item, normalise=self.normalise)
        hu = rescan_volume(hu, item, volume, rescan)
        found = self.read_masks(item, volume.geometry)
        arrays = {f"region {name}": region.bits for name, region in found.regions.items()}
        boxes = {
            name: tuple((side.start, side.stop) for side in region.box)
            for name, region in found.regions.items()
        }
        checksum = hashlib.sha256(volume.checksum)
        for name in sorted(boxes):
            checksum.update(repr((name, boxes[name])).encode() + found.regions[name].bits.tobytes())
        undrawn_box: tuple[tuple[int, int], ...] = ()
        if found.undrawn.size:
            undrawn_box = tuple((side.start, side.stop) for side in found.undrawn.box)
            arrays["undrawn"] = found.undrawn.bits
            checksum.update(repr(undrawn_box).encode() + found.undrawn.bits.tobytes())
        facts = CaseMetadata(
            volume,
            None,
            boxes,
            {name: region.size for name, region in found.regions.items()},
            (),
            _copy_account(found),
            checksum.digest(),
            found.values,
            tuple(found.palette.items()),
            found.has_colours,
            found.has_separate_files,
            undrawn_box,
        )
        return DecodedItem(facts, {**arrays, "image": hu})

    def read_masks(self, item: VolumeFiles, geometry: Geometry) -> FoundStructures:
        """Read all mask files of a case onto the voxel grid of its volume."""
        found = FoundStructures(
            self.patterns, geometry.shape, item.where, mask_values=item.mask_values
        )
        if item.undrawn not in ("", SKIPPED):
            found.undrawn_value = int(item.undrawn)
        has_numbers = len(item.masks) == 1 or bool(item.mask_values or _match_numbers(found))
        # Read label maps at once. DICOM masks are collected, then read in order of precedence.
        places = {}
        for (path, kind), place in zip(item.masks.items(), item.mask_places, strict=True):
            if kind == VOLUME_FILE:
                self._read_volume_mask(path, geometry, found, has_numbers)
            elif kind == PICTURE:
                self._read_picture_mask(path, item.mask_names[place], item, found)
            elif item.slices:
                check_mask_references_series(path, item.paths[0], item.where)
                places[path] = place
            else:
                raise DataError(
                    codes.MASK_MISMATCH,
                    f"the mask is a DICOM {kind}, but the volume is not a DICOM series",
                    where=item.where,
                    fix="give the series to which the mask refers",
                )
        choice = MaskSelector(found, self.automatic_masks)
        for path in choice.order_masks_by_preference(places):
            read = read_segments if item.masks[path] == "SEG" else read_contours
            read(path, geometry, found, choice)
        _settle_undrawn_voxels(found, geometry, has_skipped_slices=item.undrawn == SKIPPED)
        # Drop the structures that the table does not list for this case.
        for name in [own for own in found.regions if own not in (item.structures or self.patterns)]:
            found.count_outcome(VoxelOutcome.UNCHECKED, [name], found.regions.pop(name).size)
        return found

    def _read_volume_mask(
        self, path: Path, geometry: Geometry, found: FoundStructures, has_numbers: bool
    ) -> None:
        """Read the segmentation masks in a volume file, and add them to `found`.

        A file named after a structure holds only that structure. Any other file is a label map.

        Args:
            has_numbers: whether to read the file as a label map if its name matches no structure
        """
        stem = get_stem(path)  # a numeric file name is a patient number, not a label value
        by_file = []
        if not (found.mask_values or stem.isdigit()):
            by_file = found.match_mask_name(stem) or found.match_mask_name(name_mask_file(path))
        if not (by_file or has_numbers or stem.lower().endswith(".seg")):
            found.count_outcome(VoxelOutcome.UNMATCHED, [""])
            return
        for layer in read_label_maps(path, found.where):
            regions = split_label_map(_place_labels(layer, geometry, found.where), layer.values)
            self._add_regions(regions, layer.names, [] if layer.names else by_file, found)

    def _read_picture_mask(
        self, path: Path, name: str, item: VolumeFiles, found: FoundStructures
    ) -> None:
        """Add a mask picture to `found`: as the structure `name`, or else as a label map."""
        by_file = found.match_mask_name(name) if name and not found.mask_values else []
        declared = list_written_labels(self.patterns.values())
        numbered = _match_numbers(found)
        if not (by_file or numbered or found.mask_values):
            found.count_outcome(VoxelOutcome.UNMATCHED, [""])
            return
        known = [] if by_file else declared
        if found.undrawn_value is not None:
            known.append(str(found.undrawn_value))
        mask = read_picture_mask(path, item.row, item.where, known)
        labels = fit_mask_to_picture(mask.labels, found.shape, item.where)
        found.count_outcome(VoxelOutcome.SMEARED, [""], mask.is_smeared)
        found.count_outcome(VoxelOutcome.SCALED, [""], labels.shape != mask.labels.shape)
        found.palette |= mask.palette
        found.has_colours |= any(label.startswith("#") for label in mask.names.values())
        self._add_regions(split_label_map(labels, mask.names), mask.names, by_file, found)
        # Most slices show only some structures, so a label that is missing is absent.
        if not by_file:
            for structure in numbered:
                found.regions.setdefault(structure, join_regions([]))

    def _add_regions(
        self,
        regions: Mapping[int, Region],
        names: Mapping[int, str],
        by_file: list[str],
        found: FoundStructures,
    ) -> None:
        """Add the regions of one label map to `found`.

        Args:
            names: the names that the file gives its values
            by_file: the structures that the file is named after, which get all its regions
        """
        parts: dict[str, list[Region]] = {name: [] for name in by_file}
        for value, region in regions.items():
            if value == found.undrawn_value:
                found.undrawn = join_regions([found.undrawn, region])
                continue
            found.count_outcome(
                VoxelOutcome.FILLED, [str(value)], fills_slices(region, found.shape)
            )
            if by_file:
                structures = by_file if value > 0 else []
            elif value in names and not found.mask_values:
                structures = found.match_mask_name(names[value]) or self._match_value(value, found)
            else:
                structures = self._match_value(value, found)
            for name in structures:
                parts.setdefault(name, []).append(region)
                found.values.setdefault(name, value)
            if not structures:
                found.count_outcome(VoxelOutcome.UNLISTED, [f"value {value}"], region.size)
        found.count_outcome(
            VoxelOutcome.MANY_VALUES, [name for name in by_file if len(parts[name]) > 1]
        )
        for name, own in parts.items():
            found.add_mask([name], own)
        found.has_separate_files |= bool(by_file)

    def _match_value(self, value: int, found: FoundStructures) -> list[str]:
        """Return the structures that a value of a label map belongs to.

        Raises:
            DataError: E333 if the table lists the values, but not this one
        """
        names = [name for number, name in found.mask_values if number == value]
        if found.mask_values and not names:
            raise DataError(
                codes.INVALID_LABEL,
                f"the label map has the value {value}, which mask_values does not list",
                where=found.where,
                fix="correct the label map, or add the value to that column of the table",
            )
        # A name such as "2" must not be taken for another value.
        names = [str(value), *(name for name in names if not name.isdigit())]
        return list({own: 0 for name in names for own in found.match_mask_name(name)})


@dataclass(frozen=True)
class CaseDecoder(VolumeDecoder[CaseMetadata]):
    """Read a volume and its masks, and resample them to the training grid.

    The arrays "image" (int16 HU) and "labels" (uint8) are on that grid. The regions stay on the
    original voxels, for scoring.

    Attributes:
        reader: the first step of decoding, which reads the files
        spacing: voxel spacing of the training grid in mm
        window: (centre, width) in HU. Borders that are black under this window are cropped.
        cache: the cache that may hold the entries of `reader`
    """

    reader: CaseReader
    spacing: tuple[float, float, float]
    window: Window
    cache: DecodeCache = field(default=DecodeCache(), repr=False)
    types: ClassVar[tuple[type, ...]] = CaseReader.types

    def load_original(
        self, item: VolumeFiles, rescan: Rescanner | None = None
    ) -> DecodedItem[CaseMetadata]:
        """Return a case on its original voxels, from `cache` if it is there, or from its files.

        Raises:
            DataError: E3xx
        """
        stored = None if rescan else self.cache.find(self.reader, item)
        return stored or self.reader.decode(item, rescan)

    def decode(
        self, item: VolumeFiles, rescan: Rescanner | None = None
    ) -> DecodedItem[CaseMetadata]:
        original = self.load_original(item, rescan)
        hu = original.arrays["image"]
        geometry = original.facts.volume.geometry
        found = FoundStructures(
            self.reader.patterns, geometry.shape, item.where, get_regions(original)
        )
        found.undrawn = _get_undrawn_region(original) or found.undrawn
        # The crop must not depend on the masks, because `predict` has no masks.
        box = find_network_box(hu, item, self.window)
        grid = choose_grid(geometry, box, self.spacing)
        arrays = {
            **original.arrays,
            "image": resample_image(hu, geometry, grid),
            "labels": _resample_structures(found, geometry, grid),
        }
        _count_hidden_structures(found, hu, self.window)
        account = {**original.facts.account, **_copy_account(found)}
        has_overlaps = VoxelOutcome.COVERED.name in account
        overlaps = tuple(
            count_overlaps(found.get_regions_by_structure_id()) if has_overlaps else ()
        )
        facts = replace(original.facts, grid=grid, overlaps=overlaps, account=account)
        return DecodedItem(facts, arrays)

    def get_original_masks(
        self, decoded: DecodedItem[CaseMetadata], contoured: Collection[str]
    ) -> OriginalMasks:
        """Return a case's masks at their original resolution.

        A structure in `contoured` that has no mask gets an empty region.
        """
        known = dict.fromkeys(contoured, join_regions([])) | get_regions(decoded)
        regions = {
            k: known[name] for k, name in enumerate(self.reader.patterns, 1) if name in known
        }
        facts = decoded.facts
        return OriginalMasks(
            regions, facts.volume.geometry, facts.grid, _get_undrawn_region(decoded)
        )


def get_regions(decoded: DecodedItem[CaseMetadata]) -> dict[str, Region]:
    """Return the region of each structure that a case has a mask for, on the original voxels."""
    return {
        name: Region(tuple(slice(*limits) for limits in box), decoded.arrays[f"region {name}"])
        for name, box in decoded.facts.boxes.items()
    }


def _get_undrawn_region(decoded: DecodedItem[CaseMetadata]) -> Region | None:
    box = tuple(slice(*limits) for limits in decoded.facts.undrawn_box)
    return Region(box, decoded.arrays["undrawn"]) if box else None


def _settle_undrawn_voxels(
    found: FoundStructures, geometry: Geometry, *, has_skipped_slices: bool
) -> None:
    """Complete `found.undrawn`, or note that a mask seems to skip slices.

    Raises:
        DataError: E333 if the structures leave no label for such voxels
    """
    regions = found.regions.values()
    if has_skipped_slices:
        found.undrawn = find_skipped_slices(regions, geometry)
    elif found.undrawn.size:  # what another mask has drawn there is known
        box = found.undrawn.box
        mask = found.undrawn.to_mask() & ~join_regions([*regions]).to_mask(box)
        found.undrawn = Region.from_mask(mask, [side.start for side in box])
    else:
        is_sparse = find_skipping_axis(regions, geometry) is not None
        found.count_outcome(VoxelOutcome.FEW_SLICES, [""], is_sparse)
    found.count_outcome(VoxelOutcome.UNDRAWN, [""], found.undrawn.size)
    if found.undrawn.size and len(found.patterns) >= UNDRAWN:
        problem = f"masks with undrawn voxels can have at most {UNDRAWN - 1} structures"
        raise DataError(codes.INVALID_LABEL, problem, where=found.where, fix="leave one out")


def _copy_account(found: FoundStructures) -> Account:
    return {outcome: dict(counts) for outcome, counts in found.account.items()}


def _place_labels(layer: LabelMap, geometry: Geometry, where: str) -> Array:
    """Return a label map on the voxels of its volume, or raise E342."""
    stored = layer.labels
    affine = layer.affine
    # A crop that starts at a corner of the volume may only have a copy of the volume's header.
    first = np.linalg.solve(geometry.affine, affine[:, 3])[:3].round()
    is_at_corner = ((first == 0) | (first + 1 == geometry.shape)).all()
    if layer.names or (layer.is_placed and not is_at_corner):
        stored, affine = pad_to_grid(stored, affine, geometry.affine, geometry.shape)
    voxels = reorient(stored, affine, geometry.affine, geometry.shape)
    # Reorienting a mask by an unreliable header could mirror it.
    if voxels is None or not (layer.is_placed or voxels.strides == stored.strides):
        problem = "the mask is not on the voxel grid of its volume"
        if not layer.is_placed:
            problem += ", or its orientation is missing or ambiguous"
        fix = "export the mask with the voxel grid and header of the volume"
        raise DataError(codes.MASK_MISMATCH, problem, where=where, fix=fix)
    return voxels


def _match_numbers(found: FoundStructures) -> list[str]:
    """Return the structures whose pattern matches a label's number or colour."""
    written = re.findall(r"#[0-9a-f]{6}|-?\d+", " ".join(found.patterns.values()))
    labels = [*written, *map(str, range(1, 256))]
    patterns = {name: re.compile(text) for name, text in found.patterns.items()}
    return [name for name, pattern in patterns.items() if any(map(pattern.fullmatch, labels))]


def _count_hidden_structures(found: FoundStructures, hu: Array, window: Window) -> None:
    """Count the structures that the window clips together with their surroundings.

    Bone that is white amid grey tissue keeps its outline, and does not count.
    """
    centre, width = window
    for name, region in found.regions.items():
        if not region.size:
            continue
        parts = [part - float(centre) for part in sample_intensities(hu, region)]
        for outcome, sign in ((VoxelOutcome.BLACK, -1), (VoxelOutcome.WHITE, 1)):
            is_hidden = all(
                np.count_nonzero(sign * part > width / 2) > HIDDEN_SHARE * part.size
                for part in parts
            )
            found.count_outcome(outcome, [name], is_hidden)


def _resample_structures(found: FoundStructures, geometry: Geometry, grid: Grid) -> Array:
    """Resample the masks to a label map on the training grid, counting kept and lost voxels.

    A voxel counts as kept if it still has its label after the map is resampled back to the original
    grid, as a prediction would be.
    """
    numbers = {name: number for number, name in enumerate(found.patterns, 1)}
    labels = build_label_map(found.get_regions_by_structure_id(), geometry.shape)
    labels[found.undrawn.box][found.undrawn.to_mask()] = UNDRAWN
    resampled = resample_labels(labels, geometry, grid)
    restored = restore_labels(resampled, grid, geometry)
    for name, region in found.regions.items():
        own = labels[region.box] == numbers[name]
        visible = np.count_nonzero(own)
        within = np.count_nonzero(
            labels[intersect_boxes(region.box, grid.crop_box)] == numbers[name]
        )
        kept = np.count_nonzero(own & (restored[region.box] == numbers[name]))
        found.count_outcome(VoxelOutcome.COVERED, [name], region.size - visible)
        found.count_outcome(VoxelOutcome.CUT_OFF, [name], visible - within)
        found.count_outcome(VoxelOutcome.RESAMPLED, [name], within - kept)
        found.count_outcome(VoxelOutcome.KEPT, [name], kept)
        found.count_outcome(VoxelOutcome.VANISHED, [name], region.size > 0 and not kept)
        found.count_outcome(VoxelOutcome.COARSE, [name], 0 < kept < HIDDEN_SHARE * within)
    return resampled
