"""Cache decoded image files on disk, and decode only the files that are new or changed.

Each cache entry is one file, `decoded/DATA/DECODER/ITEM.SETTINGS`, where DATA, ITEM and SETTINGS
are hashes. Entries are replaced atomically, so processes need no lock.

An entry consists of a header with metadata (`facts`) and of arrays. The headers serve as the index:
a later run lists its samples from them without opening the source files. An entry becomes stale
when a source file, the source code of `p2pftl.data` or the version of an imaging library changes.
"""

import hashlib
import math
import os
import shutil
import time
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterator, Mapping, Sequence, Set
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from functools import cache, partial
from importlib import metadata
from pathlib import Path
from typing import Any, ClassVar, Protocol

import numpy as np
import numpy.typing as npt

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.atomic_write import make_private_folder, write_atomically
from p2pftl.core.utils.cache_folder import (
    ORIGIN_FILE,
    get_cache_folder,
    make_cache_subfolder,
    translate_cache_errors,
)
from p2pftl.core.utils.progress import track_items
from p2pftl.core.utils.state_codec import pack_state, unpack_state
from p2pftl.core.utils.workers import map_in_processes
from p2pftl.data.archives import read_file_change_signature
from p2pftl.data.cache import entry_file
from p2pftl.data.cache.entry_file import Array
from p2pftl.data.findings import CachedDataError, NotASliceError, SkipReason
from p2pftl.data.manifest import ManifestRow
from p2pftl.data.stored_scan import Rescanner

SERIAL_SECONDS = 0.3  # about as long as it takes to start a process
BATCH_SECONDS = 0.1  # target duration of one batch in a worker process
MEMORY_CAP = 2**20  # bytes; `allocate_array` memory-maps larger arrays
ABANDONED_SECONDS = 3600  # an older unfinished entry is assumed to come from a killed process
TEMPORARY_SHARE = 0.25  # of the free disk space, for the arrays of a temporary decoder
FAULT_LIST = "faults.csv"
_LIBRARIES = ("highdicom", "nibabel", "numpy", "pillow", "pydicom", "scipy", "SimpleITK")


class DecodableItem(Protocol):
    """Protocol for an item to decode: a single file, or the files of a volume."""

    @property
    def where(self) -> str:
        """A description of the item's location, for error messages."""
        ...


@dataclass(frozen=True)
class DecodedItem[Facts]:
    """The metadata and arrays that a decoder extracted from one file or volume.

    Attributes:
        facts: metadata for listing the samples: plain values, small arrays and `Decoder.types`
        arrays: pixels and masks, by name; read-only when they come from the cache
    """

    facts: Facts
    arrays: Mapping[str, Array] = field(default_factory=dict)


class Decoder[Item: DecodableItem, Facts](ABC):
    """Base class of file decoders whose results are cached.

    A decoder is a frozen dataclass. Its repr() is part of the cache key, so it must show all
    settings.

    Attributes:
        task: plural noun for the items, shown in the progress bar
        types: the dataclasses that occur in `DecodedItem.facts`, besides `SkipReason` and
            `CachedDataError`
        is_temporary: whether the entries only save another decoder from reading the files again.
            Their arrays are left out if disk space is short, so use `DecodeCache.find` to get them.
    """

    task: ClassVar[str] = "files"
    types: ClassVar[tuple[type, ...]] = ()
    is_temporary: ClassVar[bool] = False

    @abstractmethod
    def list_files(self, item: Item) -> Sequence[Path]:
        """Return all files that `decode` reads."""

    @abstractmethod
    def decode(self, item: Item) -> DecodedItem[Facts]:
        """Decode an item, possibly in a worker process.

        A NotASliceError is cached as the item's result. Other errors are not cached.

        Raises:
            DataError: E3xx
        """

    def describe_item(self, item: Item) -> str:
        """Return extra text for an item's cache key. By default there is none."""
        return ""

    def estimate_memory(self, item: Item) -> int:
        """Return the peak bytes that `decode` needs, or 0 if they are few or unknown."""
        return 0


class PixelDecoder[Item: DecodableItem, Facts](Decoder[Item, Facts]):
    """Base of the decoders that can rescan CT images before they resample them."""

    @abstractmethod
    def decode(self, item: Item, rescan: Rescanner | None = None) -> DecodedItem[Facts]:
        """Decode an item. Fingerprints and checksums are always those of the stored pixels."""


@dataclass(frozen=True, slots=True)
class ListedFile:
    """A file to decode.

    Attributes:
        path: path of the file, which can be inside a zip file
        row: the manifest row that names the file or one of its parent folders
    """

    path: Path = field(repr=False)
    where: str
    row: ManifestRow | None = None


class FileDecoder[Facts](Decoder[ListedFile, Facts]):
    """Base of decoders that read one file at a time."""

    def list_files(self, item: ListedFile) -> Sequence[Path]:
        return (item.path,)


@dataclass(frozen=True)
class DecodeCache:
    """The on-disk cache of the decoded files of one data set.

    Attributes:
        data: path of the data set, or None to disable caching and decode on every use
        folder: cache folder, or "" for the default from `get_cache_folder`
        visible_files: see `SiteSource`
    """

    data: str | None = None
    folder: str = ""
    visible_files: frozenset[str] | None = field(default=None, repr=False)

    def is_visible(self, file: Path) -> bool:
        """Return whether a file may be listed and decoded."""
        return self.visible_files is None or os.path.abspath(file) in self.visible_files

    def decode_and_index[Item: DecodableItem, Facts](
        self, decoder: Decoder[Item, Facts], items: Sequence[Item]
    ) -> list[Facts | DataError]:
        """Decode and cache any new files, and return each item's metadata or decoding error.

        Cache entries of files that no longer exist are deleted, so pass all items of a decoder in
        one call. An item with a file that is not visible gets the error E301.

        Raises:
            DataError: E307 or E509 if the cache cannot be written
            UsageError: E610 if a process dies
        """
        store = _EntryStore(replace(self, visible_files=None), decoder)  # each worker gets a copy
        slots = [store.get_entry_path(item) for item in items]
        store.delete_orphaned_entries({slot.name for slot in slots})
        results = [store.read_metadata(slot) for slot in slots]
        if self.visible_files is not None:
            for row, item in enumerate(items):
                if not all(map(self.is_visible, decoder.list_files(item))):
                    problem = "a file is new, changed or missing"
                    results[row] = DataError(codes.DATA_NOT_FOUND, problem, where=item.where)
        missing = [row for row, result in enumerate(results) if result is _MISSING]
        # Decode the items that have no valid cache entry.
        with closing(store.build_entries([slots[row] for row in missing])) as built:
            for row, result in zip(
                track_items(f"reading {decoder.task}", missing), built, strict=True
            ):
                if not isinstance(result, DataError):  # unpacked as in any later run
                    result = store.unpack_metadata(
                        entry_file.unpack_entry_header(result), items[row]
                    )
                results[row] = result
        return results

    def load[Item: DecodableItem, Facts](
        self, decoder: Decoder[Item, Facts], items: Sequence[Item]
    ) -> Iterator[DecodedItem[Facts]]:
        """Yield each decoded item, decoding again if its entry is missing, stale or damaged.

        Large arrays are memory-mapped.

        Raises:
            DataError: the errors of the decoder; E307 or E509 if the cache cannot be written
        """
        store = _EntryStore(self, decoder)
        for item in items:
            slot = store.get_entry_path(item)
            if (stored := store.read_entry(slot)) is None:
                decoded = decoder.decode(item)
                store.write_entry(slot, decoded)
                stored = store.read_entry(slot)  # read back, to memory-map large arrays
            yield stored or decoded

    def find[Item: DecodableItem, Facts](
        self, decoder: Decoder[Item, Facts], item: Item
    ) -> DecodedItem[Facts] | None:
        """Return a decoded item if the cache has a valid entry with arrays, without decoding."""
        store = _EntryStore(self, decoder)
        stored = store.read_entry(store.get_entry_path(item))
        return stored if stored and stored.arrays else None

    def load_or_rescan[Item: DecodableItem, Facts](
        self,
        decoder: PixelDecoder[Item, Facts],
        items: Sequence[Item],
        rescans: Sequence[Rescanner | None],
    ) -> Iterator[DecodedItem[Facts]]:
        """Yield each decoded item like `load`. An item with a rescan bypasses the cache."""
        pairs = [*zip(items, rescans, strict=True)]
        stored = self.load(decoder, [item for item, rescan in pairs if not rescan])
        for item, rescan in pairs:
            yield decoder.decode(item, rescan) if rescan else next(stored)

    def delete_entries(self, paths: Set[str]) -> None:
        """Delete what was decoded from these files, or from the files in these folders.

        Raises:
            DataError: E307 or E509 if the cache cannot be written
        """
        places = {Path(os.path.abspath(path)) for path in paths}
        # A withdrawal or an expiry may clear the whole cache meanwhile.
        with translate_cache_errors(self.folder), suppress(FileNotFoundError):
            for entry in self.data_folder.glob("*/[!.]*"):
                head = entry_file.read_entry_header(str(entry))
                files = [Path(os.fsdecode(file)) for file in head["files"]] if head else []
                if any(file in places or file.parent in places for file in files):
                    entry.unlink(missing_ok=True)

    def get_decoder_folder(self, kind: type[Decoder[Any, Any]]) -> Path:
        """Return the folder with the entries of one class of decoder, for all its settings."""
        return self.data_folder / kind.__name__.strip("_")

    def allocate_array(self, shape: Sequence[int], dtype: npt.DTypeLike) -> Array:
        """Return an array of zeros, memory-mapped from a temporary file if it is large.

        Raises:
            DataError: E307 or E509 if the cache cannot be written
        """
        size = math.prod(shape) * np.dtype(dtype).itemsize
        if size <= MEMORY_CAP or self.data is None:
            return np.zeros(shape, dtype)
        with translate_cache_errors(self.folder):
            return entry_file.create_temporary_memmap(
                shape, dtype, make_cache_subfolder("decoded", self.folder)
            )

    def save_fault_list(self, content: bytes) -> Path | None:
        """Save the list of the data set's faults, readable only by its owner.

        The list names files, so it is stored and cleared with the decoded images.

        Returns:
            The path of the list, or None if caching is disabled.

        Raises:
            DataError: E307 or E509 if the cache cannot be written
        """
        if self.data is None:
            return None
        path = self.data_folder / FAULT_LIST
        with translate_cache_errors(self.folder):
            self.make_data_folder()
            write_atomically(path, content, mode=0o600)
        return path

    @property
    def data_folder(self) -> Path:
        """The folder that holds all cache entries of the data set."""
        return get_cache_folder(self.folder) / "decoded" / _hash_text(self._origin)[:16]

    def make_data_folder(self) -> None:
        """Create `data_folder`, with a file that names the data set for `p2pftl cache`."""
        make_cache_subfolder("decoded", self.folder)
        make_private_folder(self.data_folder)
        write_atomically(self.data_folder / ORIGIN_FILE, os.fsencode(self._origin), mode=0o600)

    @property
    def _origin(self) -> str:
        return os.path.abspath(os.path.expanduser(self.data or ""))


_MISSING: Any = object()


@dataclass(frozen=True, slots=True)
class _Slot[Item: DecodableItem]:
    """An item to decode, with the hashes that locate its cache entry and detect changes.

    Attributes:
        name: hash of the item's paths and of `Decoder.describe_item`
        stamp: hash of the file stamps and the reader code, taken before the files are read
    """

    item: Item
    name: str
    stamp: str


class _EntryStore[Item: DecodableItem, Facts]:
    """The cache entries of one decoder for one data set."""

    def __init__(self, cache: DecodeCache, decoder: Decoder[Item, Facts]) -> None:
        self.cache = cache
        self.decoder = decoder
        self._settings = _hash_text(repr(decoder))[:12]
        self._folder = cache.get_decoder_folder(type(decoder))

    def get_entry_path(self, item: Item) -> _Slot[Item]:
        files = self.decoder.list_files(item)
        name = _hash_text("\0".join(map(os.path.abspath, files)), self.decoder.describe_item(item))
        return _Slot(item, name, _stamp_files(files))

    def read_metadata(self, slot: _Slot[Item]) -> Any:
        head = self._is_stored and entry_file.read_entry_header(self._get_path(slot))
        if head and head["stamp"] == slot.stamp:
            return self.unpack_metadata(head, slot.item)
        return _MISSING

    def read_entry(self, slot: _Slot[Item]) -> DecodedItem[Facts] | None:
        entry = self._is_stored and entry_file.read_entry(self._get_path(slot))
        if not entry or entry[0]["stamp"] != slot.stamp:
            return None
        facts = self.unpack_metadata(entry[0], slot.item)
        return None if isinstance(facts, DataError) else DecodedItem(facts, entry[1])

    def unpack_metadata(self, head: Mapping[str, Any], item: Item) -> Any:
        facts = unpack_state(head["facts"], (SkipReason, CachedDataError, *self.decoder.types))
        return facts.to_error(item.where) if isinstance(facts, CachedDataError) else facts

    def build_entries(self, slots: Sequence[_Slot[Item]]) -> Generator[bytes | DataError]:
        """Build cache entries, switching to worker processes if there is enough work."""
        reserve = (1 - TEMPORARY_SHARE) * self._measure_free_disk()
        build = partial(self.build_entry, reserve=reserve)
        started = time.monotonic()
        for done, slot in enumerate(slots):
            seconds = time.monotonic() - started
            each = seconds / max(done, 1)
            left = len(slots) - done
            # Go parallel once decoding has taken as long as starting a process, and the remaining
            # items would take at least three times as long.
            if done and left > 1 and min(seconds, each * left / 3) >= SERIAL_SECONDS:
                batch = int(BATCH_SECONDS / each) + 1
                peak = max(self.decoder.estimate_memory(slot.item) for slot in slots[done:])
                yield from map_in_processes(build, slots[done:], batch, peak)
                return
            yield build(slot)

    def build_entry(self, slot: _Slot[Item], reserve: float) -> bytes | DataError:
        """Decode and cache an item; return its serialised metadata or the decoding error.

        Args:
            reserve: bytes of disk space that a temporary decoder's arrays must leave free
        """
        try:
            decoded = self.decoder.decode(slot.item)
        except NotASliceError as error:
            return self.write_entry(slot, DecodedItem(CachedDataError.from_error(error)))
        except DataError as error:  # not stored: permissions and libraries can change
            return error.with_traceback(None)
        if self.decoder.is_temporary:
            size = sum(array.nbytes for array in decoded.arrays.values())
            with suppress(DataError):  # the free space does not show a user's quota
                if self._measure_free_disk() - size > reserve:
                    return self.write_entry(slot, decoded)
            decoded = DecodedItem(decoded.facts)
        return self.write_entry(slot, decoded)

    def write_entry(self, slot: _Slot[Item], decoded: DecodedItem[Any]) -> bytes:
        files = [os.fsencode(os.path.abspath(f)) for f in self.decoder.list_files(slot.item)]
        # The facts are packed separately, so that `_is_orphan` can read the header without knowing
        # the decoder's types.
        head = {"stamp": slot.stamp, "files": files, "facts": b"".join(pack_state(decoded.facts))}
        pieces = entry_file.pack_entry(head, decoded.arrays if self._is_stored else {})
        if not self._is_stored:
            return bytes(pieces[0])
        with translate_cache_errors(self.cache.folder):
            for attempts_left in (2, 1, 0):
                try:
                    self._make_folder()
                    write_atomically(Path(self._get_path(slot)), pieces, mode=0o600)
                    break
                except FileNotFoundError:  # `p2pftl cache clear` removed the folder meanwhile
                    if not attempts_left:
                        raise
        return bytes(pieces[0])

    def delete_orphaned_entries(self, used: Set[str]) -> None:
        """Delete the cache entries of removed files, so that no patient data stay behind."""
        if self._is_stored and _delete_orphans(self._folder, used):
            with suppress(OSError):  # the list may name the removed files
                (self.cache.data_folder / FAULT_LIST).unlink()
            for other in self._folder.parent.glob("*/"):  # other decoders may hold the same files
                _delete_orphans(other, used if other == self._folder else set())

    def _measure_free_disk(self) -> int:
        """Return the free bytes on the disk of the cache, whose folder need not exist yet."""
        with translate_cache_errors(self.cache.folder):
            return shutil.disk_usage(next(filter(os.path.isdir, self._folder.parents))).free

    def _make_folder(self) -> None:
        if not self._folder.is_dir():
            self.cache.make_data_folder()
            make_private_folder(self._folder)

    def _get_path(self, slot: _Slot[Item]) -> str:
        return f"{self._folder}/{slot.name}.{self._settings}"

    @property
    def _is_stored(self) -> bool:
        return self.cache.data is not None


def _delete_orphans(folder: Path, used: Set[str]) -> bool:
    """Delete the stale cache entries not in `used`, and return whether there were any."""
    found = False
    with suppress(OSError):
        for name in os.listdir(folder):
            with suppress(OSError):
                if name.partition(".")[0] not in used and _is_orphan(f"{folder}/{name}"):
                    os.unlink(f"{folder}/{name}")
                    found = True
    return found


def _is_orphan(path: str) -> bool:
    if path.endswith(".part"):
        return time.time() - os.stat(path).st_mtime > ABANDONED_SECONDS
    if (head := entry_file.read_entry_header(path)) is None:
        return True
    return bool(head["stamp"] != _stamp_files([Path(os.fsdecode(f)) for f in head["files"]]))


def _stamp_files(files: Sequence[Path]) -> str:
    return _hash_text(_hash_code(), repr([read_file_change_signature(file) for file in files]))


def _hash_text(*texts: str) -> str:
    return hashlib.sha256("\n".join(texts).encode(errors="surrogatepass")).hexdigest()[:32]


@cache
def _hash_code() -> str:
    """Hash the source code of the data readers and the versions of their libraries.

    Any change to them invalidates the cache, even without a new version of p2pftl.
    """
    texts = [file.read_text("utf-8") for file in sorted(Path(__file__).parents[1].rglob("*.py"))]
    for library in _LIBRARIES:
        with suppress(metadata.PackageNotFoundError):
            texts.append(f"{library} {metadata.version(library)}")
    return _hash_text(*texts)
