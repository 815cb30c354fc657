"""Removing one person's files and lines changes each noiseless release by at most 1.

The files are listed, split, read, pooled and clipped by the product. Only the network is replaced:
every image has its own random embedding, so that a second changed patient exceeds the bound.
"""

import itertools
import json
import os
import shutil
import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from p2pftl.core.errors import DataError
from p2pftl.core.plugins.registry import find_policy, list_policies
from p2pftl.data.archives import open_file
from p2pftl.data.bags import Pooling, group_rows
from p2pftl.data.cohort import Sample, SiteSource, list_bags, number_patients
from p2pftl.data.manifest import Manifest
from p2pftl.data.sources import by_patient, dicom
from p2pftl.data.sources.listing import ListedItem, group_into_bags
from p2pftl.experiments.runner.model_card import describe_models
from p2pftl.gossip_lda.private.contributions import sum_patient_histograms, sum_patient_statistics
from p2pftl.hospital import site_plan
from p2pftl.hospital.ledger.exclusions import record_withdrawn_samples
from p2pftl.hospital.live_scenario import load_scenario_from_dict
from p2pftl.hospital.membership.decisions import DecisionStore, Seal
from p2pftl.hospital.membership.site import Site, SiteLimits, SiteTwin, create_site
from p2pftl.hospital.privacy import sealed_files
from p2pftl.hospital.privacy.sealed_cohort import hash_samples
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.update import import_data
from p2pftl.learning.lda.projection import Projection
from p2pftl.learning.lda.site_rows import SiteRows
from p2pftl.learning.privacy.settings import group_privacy_units
from p2pftl.scenario.federation import Federation, build_federation
from p2pftl.scenario.plan import build_plan_from_federation
from p2pftl.scenario.schema import Scenario
from tests.support.cases import keep_fast, slow, sweep
from tests.support.data.layouts import make_noise, write_file
from tests.support.dirty_cohorts import (
    FAULTS,
    LAYOUTS,
    UNNAMED_LAYOUTS,
    Scan,
    make_scans,
    write_cohort,
)
from tests.support.hospital.pacs_studies import list_files

AXES = 16
SENSITIVITY = 1 + 1e-9
TWIN = "ct-01"
PERSON = 5
SECRET = b"the same split in every run"
DETECTION = {"task": {"use": "detection", "anchors": [6, 11, 22]}}
TASKS: dict[str, dict[str, Any]] = {
    "volumes": {"task": "segmentation"},
    "dicom_boxes": DETECTION,
    "coco_boxes": DETECTION,
    "volume_boxes": DETECTION,
}
LINES_WITHOUT_PATIENT = ("dicom headers", "dicom volumes", "dicom boxes")
MODES = ("unsealed", "sealed", "late")
"""A cohort that is checked, checked and sealed, or sealed before `PERSON` gains the faults."""
OVERWRITES = ("foreign file", "foreign id", "foreign study", "truncated", "deleted", "folder")


class Bench:
    """A site or a simulation that loads one cohort after another, each for a new experiment."""

    def __init__(self, folder: Path, layout: str) -> None:
        self.layout = layout
        self.folders = (folder / f"cohort{number}" for number in itertools.count())
        config = {
            "name": "a",
            "via": ["b"],
            "twins": {TWIN: {"path": str(folder)}},
        }
        self.site = create_site(folder / "site", config)

    def load(
        self,
        scans: Sequence[Scan],
        mode: str,
        edit: Callable[[bytes], bytes] = bytes,
        **changes: Any,
    ) -> Federation:
        """Write and list a cohort. Unless it is "simulated" or "unsealed", seal it first."""
        self.folder = folder = next(self.folders)
        data = write_cohort(folder, self.layout, scans) | {"test": 0.4, "validation": 0.1}
        for table in folder.glob("*.csv"):
            table.write_bytes(edit(table.read_bytes()))
        values = {
            "name": "dirty",
            "seed": 1,
            "rounds": 2,
            "topology": {"use": "complete", "twins": 2},
            "privacy": {"epsilon": 3},
            "data": data,
        }
        values |= TASKS.get(data["use"], {}) | changes
        if mode == "simulated":
            return build_federation(load_scenario_from_dict(values, folder / "s.yaml"))
        twin = SiteTwin(
            **{key.name: data[key.name] for key in fields(SiteTwin) if key.name in data}
        )
        config = replace(self.site.config, twins={TWIN: twin}, limits=SiteLimits(share_scores=True))
        self.member: Site = replace(self.site, config=config, experiment=folder.name)
        self.values = values
        if mode != "unsealed":
            self.seal()
        return self.reload()

    def reload(self, purpose: site_plan.ListingPurpose = "run") -> Federation:
        """List the latest cohort again."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Site, "secret", SECRET)
            patch.setattr(Scenario, "releases_test_scores", True)
            return site_plan.load_twin_data(
                self.values, self.folder / "s.yaml", self.member, TWIN, keep=False, purpose=purpose
            )

    def seal(self) -> None:
        """Check and seal the latest cohort, as `site seal` does."""
        checked = self.reload("seal")
        decisions = DecisionStore(self.member.folder, self.member.experiment)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(Site, "secret", SECRET)
            decisions.record_sealed_files(sealed_files.list_files_to_seal(self.member))
            digests = frozenset(hash_samples(self.member, checked.catalogue))
        decisions.record_cohort_seal(Seal(digests={TWIN: digests}))

    def rewrite(self, scans: Sequence[Scan]) -> None:
        """Replace the files and the table of the latest cohort."""
        shutil.rmtree(self.folder)
        write_cohort(self.folder, self.layout, scans)

    def overwrite(self, scan: Scan, change: str, victim: Scan) -> None:
        """Change a scan's files in the latest cohort, and leave its table as it is."""
        forged = {
            "foreign file": replace(victim, label=scan.label),
            "foreign id": replace(scan, patient=victim.patient, institution="elsewhere"),
            "foreign study": replace(scan, study=victim.study, pixels=victim.pixels),
        }
        other = next(self.folders)
        write_cohort(other, self.layout, [forged.get(change, scan), make_scans(10)[0]])
        sources = list_scan_files(other, forged.get(change, scan))
        for file, source in zip(list_scan_files(self.folder, scan), sources, strict=True):
            content = source.read_bytes()
            if change in ("deleted", "folder"):
                file.unlink()
            else:
                file.write_bytes(content[: len(content) // 2] if change == "truncated" else content)
            if change == "folder":
                shutil.copytree(other, file)

    def measure_overwrite(self, changes: Sequence[str]) -> float:
        """Return how far overwriting the files of `PERSON` moves a sealed cohort's releases.

        The releases are compared with those of a cohort that never had these files.
        """
        others = [one for k in range(1, 9) if k != PERSON for one in make_scans(k)]
        own = make_scans(PERSON, ["long study"])[: len(changes)]
        expected = compute_releases(self.load(others, "unsealed"))
        self.load([*others[:8], *own, *others[8:]], "sealed")
        for scan, change, victim in zip(own, changes, others[::2], strict=False):
            self.overwrite(scan, change, victim)
        return measure_distance(compute_releases(self.reload()), expected)

    def measure_change(
        self, mode: str, faults: Sequence[str], other_faults: Sequence[str] = ()
    ) -> float | None:
        """Return the largest change that `PERSON` causes, or None if a cohort is refused."""
        count = 30 if mode == "simulated" else 9
        others = [one for k in range(1, count) if k not in (PERSON, 6) for one in make_scans(k)]
        others += make_scans(6, other_faults)
        own = make_scans(PERSON, faults)
        if self.layout in UNNAMED_LAYOUTS:  # the image is protected
            others += own[:-1]
            own = own[-1:]
        late = [*others[:8], *own, *others[8:]]
        try:
            second = compute_releases(
                self.load(others, mode if mode == "simulated" else "unsealed")
            )
            if mode != "late":
                return measure_distance(compute_releases(self.load(late, mode)), second)
            self.load([*others[:8], *own[:1], *others[8:]], mode)
        except DataError:
            if not (faults or other_faults):
                raise
            return None
        self.rewrite(late)  # nothing may be refused any more
        return measure_distance(compute_releases(self.reload()), second)


def list_scan_files(folder: Path, scan: Scan) -> list[Path]:
    (place,) = {*folder.rglob(scan.name), *folder.rglob(f"{scan.name}.*")}
    return sorted(place.iterdir()) if place.is_dir() else [place]


def measure_distance(first: Releases, second: Releases) -> float:
    # DP-SGD may gain one unit, and must keep all others as they are.
    units = (first.units - second.units).total() + 2 * (second.units - first.units).total()
    return max(float(np.linalg.norm(first.sums - second.sums)), units)


@dataclass
class Releases:
    """The statistics and histograms of all twins, and the units that DP-SGD would clip."""

    sums: np.ndarray
    units: Counter[object]


def compute_releases(federation: Federation) -> Releases:
    sums = []
    units: Counter[object] = Counter()
    for name, shard in federation.shards.items():
        train = embed(federation, shard.train)
        test = embed(
            federation, shard.test if federation.scenario.runs_at_live_site else shard.own_test
        )
        sums.append(sum_patient_statistics(train, Projection(np.zeros(AXES), np.eye(AXES))))
        sums.append(sum_patient_histograms(test, (np.eye(2, AXES), np.zeros(2))).ravel())
        for rows in group_privacy_units(shard.train, "patient"):
            own = train.select_rows(np.isin(np.arange(len(shard.train)), rows)).average_bags()
            units[name, own.embeddings.tobytes(), own.labels.tobytes()] += 1
    return Releases(np.concatenate(sums), units)


def embed(federation: Federation, samples: Sequence[Sample]) -> SiteRows:
    source = federation.scenario.data.source
    embeddings = np.zeros((len(samples), AXES))
    cohort = vars(source.read(samples))
    parts = [
        cohort[key] for key in ("pixels", "boxes", "kinds", "volumes", "masks") if key in cohort
    ]
    assert parts
    for row in range(len(samples)):
        seed = [zlib.crc32(np.asarray(part[row]).tobytes()) for part in parts]
        embeddings[row] = np.random.default_rng(seed).normal(size=AXES)
    labels = np.array([sample.label % 2 for sample in samples], np.int64)
    return SiteRows(embeddings, labels, number_patients(samples), list_bags(samples, Pooling()), 2)


def check_sensitivity(bench: Bench, examples: int, modes: Sequence[str]) -> None:
    some_faults = st.lists(st.sampled_from(FAULTS), max_size=3, unique=True)

    # The examples are small already, and shrinking them would take minutes.
    @settings(max_examples=examples, database=None, phases=[Phase.generate])
    @given(st.sampled_from(modes), some_faults, some_faults)
    def check(mode: str, faults: list[str], other_faults: list[str]) -> None:
        if bench.layout == "archive" and mode == "late":  # one file holds all patients
            mode = "sealed"
        if bench.layout in LINES_WITHOUT_PATIENT:  # a line is then part of its file's patient
            faults = [fault for fault in faults if fault != "foreign lines"]
        change = bench.measure_change(mode, faults, other_faults)
        assert (change or 0) <= SENSITIVITY

    check()


def test_layouts_cover_every_reader_of_files() -> None:
    readers = {
        name for name in list_policies("data") if issubclass(find_policy("data", name), SiteSource)
    }
    assert readers == set(LAYOUTS.values())


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("layout", keep_fast(LAYOUTS, "picture table", "dicom headers", "coco"))
def test_one_person_changes_each_release_by_at_most_one_or_cohort_is_refused(
    tmp_path: Path, layout: str
) -> None:
    check_sensitivity(Bench(tmp_path, layout), 2, ["late", "unsealed"])


@pytest.mark.parametrize("examples", [slow(6), sweep(25)])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_sensitivity_holds_for_many_dirty_cohorts_live_and_simulated(
    tmp_path: Path, layout: str, examples: int
) -> None:
    if layout.endswith("volumes"):  # they take long to decode
        examples = examples // 4 + 1
    check_sensitivity(Bench(tmp_path, layout), examples, ["simulated", *MODES])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("layout", "mode", "fault"),
    [
        ("picture table", "unsealed", "two labels"),
        ("picture table", "simulated", "two labels"),
        ("picture table", "unsealed", "blank image"),
        ("picture table", "late", "foreign copies"),
        ("picture table", "late", "foreign lines"),
        ("picture table", "late", "only scanner"),
        ("dicom headers", "unsealed", "institutions"),
    ],
)
def test_dirty_patient_is_accepted_and_changes_only_their_own_term(
    tmp_path: Path, layout: str, mode: str, fault: str
) -> None:
    change = Bench(tmp_path, layout).measure_change(mode, [fault], ["blank image"])
    assert change is not None
    assert 0 < change <= SENSITIVITY


@pytest.mark.parametrize("mode", ["unsealed", "simulated"])
@pytest.mark.parametrize(
    ("fault", "code"),
    [
        ("second id", "E305"),
        ("id spelling", "E306"),
        ("only scanner", "E334"),
        ("no id", "E334"),
        ("foreign lines", "E334"),
    ],
)
def test_cohort_that_needs_a_decision_across_patients_is_refused(
    tmp_path: Path, mode: str, fault: str, code: str
) -> None:
    with pytest.raises(DataError, match=code):
        Bench(tmp_path, "picture table").load(make_scans(1) + make_scans(PERSON, [fault]), mode)


@pytest.mark.parametrize(
    "layout", keep_fast([one for one in LAYOUTS if one != "archive"], "picture table")
)
def test_files_overwritten_after_the_seal_count_as_removed(tmp_path: Path, layout: str) -> None:
    changes = [*OVERWRITES]
    if not layout.startswith("dicom"):  # only DICOM files hold an ID
        changes.remove("foreign id")
    assert Bench(tmp_path, layout).measure_overwrite(changes) < 1e-9


@pytest.mark.slow
def test_overwritten_accession_numbers_remove_none_of_their_six_owners(tmp_path: Path) -> None:
    assert Bench(tmp_path, "dicom accessions").measure_overwrite(["foreign study"] * 6) < 1e-9


@pytest.mark.slow
def test_property_fails_if_the_seal_ignores_the_content_of_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sealed_files, "_is_unchanged", lambda *_: True)
    assert Bench(tmp_path, "dicom accessions").measure_overwrite(["foreign study"] * 3) > 2


def test_archive_that_changes_after_the_seal_is_refused(tmp_path: Path) -> None:
    bench = Bench(tmp_path, "archive")
    scans = [make_scans(person)[0] for person in range(1, 7)]
    bench.load(scans, "sealed")
    bench.rewrite([*scans, scans[0]])
    with pytest.raises(DataError, match="E334"):
        bench.reload()


def test_sealed_file_is_read_again_only_if_its_timestamps_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bench = Bench(tmp_path, "picture table")
    sealed = bench.load([make_scans(person)[0] for person in range(1, 7)], "sealed")
    touched = bench.folder / "1-a.png"
    os.utime(touched, (0, 0))
    spy = Mock(wraps=open_file)
    monkeypatch.setattr(sealed_files, "open_file", spy)
    assert bench.reload().catalogue.samples == sealed.catalogue.samples
    assert [call.args[0] for call in spy.call_args_list] == [touched]


def test_seal_leaves_no_row_or_file_name_in_the_site_folder(tmp_path: Path) -> None:
    bench = Bench(tmp_path, "picture table")
    # A short name would occur by chance in the site's random keys.
    scans = [replace(make_scans(k)[0], patient=f"Mustermann{k}") for k in range(1, 7)]
    bench.load(scans, "sealed")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Site, "secret", SECRET)
        record_withdrawn_samples(bench.site, "Mustermann2", ())
    assert len(bench.reload().catalogue.samples) == 5
    stored = b"".join(map(Path.read_bytes, list_files(bench.site.folder)))
    assert b"Mustermann" not in stored
    assert b"/2-a.png" not in stored


def test_coco_image_is_left_out_if_a_box_changes_and_ignores_a_late_box(tmp_path: Path) -> None:
    bench = Bench(tmp_path, "coco")
    sealed = bench.load([make_scans(person)[0] for person in range(1, 7)], "sealed")
    file = bench.folder / "boxes.json"
    document = json.loads(file.read_text())
    boxes = document["annotations"]
    boxes[0]["bbox"] = [1, 1, 5, 5]
    boxes += [boxes[1] | {"bbox": [3, 3, 4, 4]}, boxes[2], "no entry"]
    document["images"] += [document["images"][3] | {"patient": "other"}, document["images"][4]]
    file.write_text(json.dumps(document))

    def describe(loaded: Federation) -> list[object]:
        return [(one.file, vars(one)["edges"]) for one in loaded.catalogue.samples]

    assert describe(bench.reload()) == describe(sealed)[1:]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("layout", "old", "new"),
    [
        ("picture table", b"2-a.png,2", b".,2"),
        ("picture table", b"2-a.png,2,s2,a", b".,2,s2,"),
        ("picture table", b"2-a.png,2", b"1-a.png,2,2"),
        ("labelled volumes", b"2-a.nii,2", b"1-a.nii,2"),
        ("masked volumes", b"2-a.nii,mask", b"1-a.nii,mask"),
        ("dicom accessions", b"s2,2", b"s1,2"),
        (
            "dicom accessions",
            b"AccessionNumber,patient,label,scanner,split\r\ns1",
            b"PatientID,patient,label,scanner,split\r\n01",
        ),
    ],
)
def test_line_that_affects_another_patients_line_is_refused_although_faults_are_skipped(
    tmp_path: Path, layout: str, old: bytes, new: bytes
) -> None:
    scans = [make_scans(person)[0] for person in range(1, 7)]

    def edit(text: bytes) -> bytes:
        text = text.replace(old, new)
        return text.replace(b"\ns", b"\n") if b"PatientID" in new else text

    with pytest.raises(DataError, match="E334"):
        Bench(tmp_path, layout).load(scans, "unsealed", edit)


def add_column(table: bytes, name: bytes, cells: Sequence[bytes]) -> bytes:
    """Append a column that is empty below the given cells."""
    pairs = itertools.zip_longest(table.splitlines(), [name, *cells], fillvalue=b"")
    return b"\n".join(map(b",".join, pairs))


@pytest.mark.parametrize("mode", ["unsealed", slow("simulated")])
@pytest.mark.parametrize(
    "layout",
    [
        "picture table",
        slow("dicom table"),
        slow("dicom boxes"),
        slow("labelled volumes"),
        slow("masked volumes"),
    ],
)
def test_paired_stray_quotes_that_hide_a_line_are_refused(
    tmp_path: Path, layout: str, mode: str
) -> None:
    scans = [make_scans(person)[0] for person in range(1, 7)]
    with pytest.raises(DataError, match="E334") as failure:
        Bench(tmp_path, layout).load(scans, mode, lambda old: add_column(old, b"note", [b'"'] * 2))
    assert failure.value.where.endswith("table.csv:2")


def add_first_line(table: bytes, patient: bytes) -> bytes:
    """List the first image once more, for another patient."""
    header, first, *rest = table.splitlines()
    return b"\n".join([header, first.replace("ü1".encode(), patient), first, *rest])


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["picture table", slow("dicom table"), slow("masked volumes")])
def test_table_edit_after_the_seal_changes_no_other_patient(tmp_path: Path, layout: str) -> None:
    bench = Bench(tmp_path, layout)
    scans = [replace(one, patient=f"id{k}") for k in range(1, 6) for one in make_scans(k)]

    def list_patients(loaded: Federation) -> set[frozenset[bytes]]:
        digests = hash_samples(bench.site, loaded.catalogue)
        groups = group_rows(one.patient for one in loaded.catalogue.samples)
        return {frozenset(digests[row] for row in rows) for rows in groups}

    def add_umlauts(text: bytes) -> bytes:
        return text.replace(b",id", ",ü".encode())

    with pytest.raises(DataError, match="E306"):
        bench.load(scans, "unsealed", lambda text: add_umlauts(text).decode().encode("cp1252"))
    sealed = list_patients(bench.load(scans, "sealed", add_umlauts))
    assert len(sealed) == 5
    table = bench.folder / "table.csv"
    text = table.read_bytes()
    patients = ("é".encode("cp1252"), b"other", b"one,cell too many", b"x" * 999, b'"', b"\0\x81")
    edits = [add_first_line(text, patient) for patient in patients]
    for edited in (*edits, text.decode().encode("cp1252"), text.decode().encode("utf-16")):
        table.write_bytes(edited)
        assert list_patients(bench.reload()) == sealed
    table.write_bytes(text.replace(b"patient", b"subject"))
    with pytest.raises(DataError, match="E334"):
        bench.reload()


def test_table_whose_meaning_one_more_line_would_change_is_refused(tmp_path: Path) -> None:
    def rename(text: bytes) -> bytes:
        return text.replace(b"file,patient", b"filename,PatientID")

    scans = [make_scans(person)[0] for person in range(1, 5)]
    with pytest.raises(DataError, match="E335"):
        Bench(tmp_path, "dicom table").load(scans, "unsealed", rename)


def test_folder_with_accession_number_of_two_patients_is_refused(tmp_path: Path) -> None:
    scans = make_scans(1) + make_scans(PERSON, ["foreign study"])
    with pytest.raises(DataError, match="E334"):
        Bench(tmp_path, "dicom accessions").load(scans, "unsealed")


def test_property_fails_if_one_study_decides_the_pooling_of_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def pool_all_or_none(items: Sequence[ListedItem], manifest: Manifest) -> None:
        group_into_bags(items, manifest, has_blocks=False)

    monkeypatch.setattr(by_patient, "form_bags", pool_all_or_none)
    assert (Bench(tmp_path, "picture table").measure_change("sealed", ["two labels"]) or 0) > 2


@pytest.mark.slow
def test_property_fails_if_institutions_divide_a_patient(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        dicom, "identify_patient_alone", lambda one, _: f"1{one.patient}{one.institution}"
    )
    monkeypatch.setattr(by_patient, "find_objection", lambda *_: None)
    assert (Bench(tmp_path, "dicom headers").measure_change("sealed", ["institutions"]) or 0) > 1.4


@pytest.mark.slow
def test_search_finds_a_violation_if_patients_are_read_together(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_together(source: SiteSource, seed: int) -> object:
        return replace(source, independent_patients=False).list_samples({}, seed)

    for module in (site_plan, sealed_files):
        monkeypatch.setattr(module, "list_site_samples", list_together)
    with pytest.raises(AssertionError, match="<="):
        check_sensitivity(Bench(tmp_path, "picture table"), 30, ["unsealed"])


@pytest.mark.parametrize(
    "layout",
    keep_fast(
        [one for one in LAYOUTS if one not in UNNAMED_LAYOUTS], "picture table", "dicom headers"
    ),
)
def test_withdrawal_by_id_alone_equals_removing_the_person_in_every_layout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, layout: str
) -> None:
    bench = Bench(tmp_path, layout)
    monkeypatch.setattr(type(bench.site), "secret", SECRET)
    typed = f"00{PERSON}"  # a spreadsheet has dropped the zeros
    if layout.startswith("dicom"):
        record_withdrawn_samples(bench.site, "004", ())  # not the PatientID 4
        typed = str(PERSON)
    elif layout == "patient folders":
        typed = f"p{PERSON}"
    record_withdrawn_samples(bench.site, typed, ())
    scans = [make_scans(person)[0] for person in range(1, 8)]
    federation = bench.load(scans, "unsealed")
    kept = {int(Path(one.file).name[0]) for one in federation.catalogue.samples}
    assert kept == {1, 2, 3, 4, 6, 7}
    cached = b"".join(map(Path.read_bytes, list_files(bench.site.folder / "cache")))
    assert {person for person in range(1, 8) if b"/%d-a" % person in cached} == kept


def test_dp_sgd_card_does_not_reveal_the_only_patient_with_a_study(tmp_path: Path) -> None:
    bench = Bench(tmp_path, "picture table")
    others = [replace(make_scans(person)[0], study="") for person in range(1, 30)]
    runs = [bench.load(scans, "simulated") for scans in (others, others + make_scans(30))]
    assert runs[0].catalogue.label_unit != runs[1].catalogue.label_unit
    first, second = (describe_models(build_plan_from_federation(run)) for run in runs)
    assert first == second


IMPORTS = {
    "guess": ImportOptions(),
    "template": ImportOptions(files="{label}/**/{patient,pat[0-9]+}_*.png"),
    "folders": ImportOptions(files="{label}/{patient}/{id}.png"),
    "table": ImportOptions(),
    "table with sides": ImportOptions(),
}
LATER_NAMES = ("pat5_{}.png", "pat5/IM{}.png", "pat5/pat5_{}.png", "export{}.png")


def import_and_seal(folder: Path, way: str, later: Sequence[str] | None) -> Releases:
    """Import a site's folder, add the `later` files of `PERSON`, import again, and seal.

    If `later` is None, the folder has no file of that person.
    """
    bench = Bench(folder, "picture table")
    bench.folder = folder / "ct"
    settings_file = folder / "import.yaml"
    settings_file.write_text("twins: {ct-01: {path: ct}}")
    pattern = "pat{}/{}.png" if way == "folders" else "pat{}_{}.png"
    people = [k for k in range(1, 14) if k != PERSON or later is not None]
    first = [(k, pattern.format(k, number)) for k in people for number in (1, 2)]
    second = [(PERSON, name.format(10 + k)) for k, name in enumerate(later or ())]
    for files in (first, first + second):
        lines = ["file,label,patient,site"]
        for number, (person, name) in enumerate(files):
            label = "ab"[person % 2]
            write_file(bench.folder / label / name, make_noise(zlib.crc32(name.encode())))
            side = ("left", "right")[number % 2] if "sides" in way else ""
            lines.append(f"{label}/{name},{label},MRN{person},{side}")
        if "table" in way:
            write_file(bench.folder / "manifest.csv", "\n".join(lines))
        (update,) = import_data(settings_file, IMPORTS[way])
    paths: dict[str, Any] = {"path": str(bench.folder), "manifest": str(update.case_file)}
    limits = SiteLimits(share_scores=True)
    config = replace(bench.site.config, twins={TWIN: SiteTwin(**paths)}, limits=limits)
    bench.member = replace(bench.site, config=config, experiment="imported")
    bench.values = {
        "name": "imported",
        "method": "gossip_lda",
        "seed": 1,
        "rounds": 2,
        "topology": {"use": "complete", "twins": 2},
        "privacy": {"epsilon": 3},
        "data": {"use": "images", "classes": ["a", "b"], "size": 16, "test": 0.4, **paths},
    }
    bench.seal()
    return compute_releases(bench.reload())


@pytest.mark.slow
@pytest.mark.parametrize("examples", [2, sweep(20)])
@pytest.mark.parametrize("way", [way for way in IMPORTS if way != "guess"])
def test_one_person_changes_a_release_by_at_most_one_through_import_and_seal(
    tmp_path: Path, way: str, examples: int
) -> None:
    folders = (tmp_path / f"site{number}" for number in itertools.count())
    without = import_and_seal(next(folders), way, None)

    @settings(max_examples=examples, database=None, phases=[Phase.generate])
    @given(st.lists(st.sampled_from(LATER_NAMES), min_size=3, max_size=8))
    def check(later: list[str]) -> None:
        assert measure_distance(import_and_seal(next(folders), way, later), without) <= SENSITIVITY

    check()


def test_guessed_patients_cannot_be_sealed(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="E306"):
        import_and_seal(tmp_path, "guess", LATER_NAMES)
