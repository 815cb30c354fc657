"""Names of kernels that a user adds for the readers of DICOM headers."""

from pathlib import Path

import pytest
from pydicom import dcmread

from p2pftl.core.errors import DataError
from p2pftl.data.dicom.series_choice import SeriesChoice
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.scanner.state.text_view import load_twin_log
from tests.support.cli.twin_commands import run_twin_command
from tests.support.data.hospital import draw_slice, make_slice, save
from tests.support.scanner.phantom_files import phantom


def test_user_defined_ct_kernel_is_used_for_labels_and_series_selection(tmp_path: Path) -> None:
    for study, kernel in enumerate(("BODY SHARP", "B30f", "B70f", "B70f", "Doe"), 1):
        for number in (1, 2, 3):
            hu = draw_slice(10 * study + number)
            data = make_slice(hu, study, 1, number, ConvolutionKernel=kernel)
            save(data, tmp_path / f"{study}/{number}.dcm")
    table = tmp_path / "labels.csv"
    table.write_text("file,label\n1,a\n2,b\n3,a\n4,b\n5,a\n")
    added, lung = {"BodySharp": "lung", "b30f": "lung"}, SeriesChoice("lung")
    with pytest.raises(DataError, match=r"E301 .* 6 .*data.series.*data.kernels"):
        Dicom(str(tmp_path), manifest=str(table), series=lung).list_samples({}, 0)
    for source in (
        Dicom(str(tmp_path), manifest=str(table), series=lung, kernels=added),
        LabelledVolumes(str(table), series=lung, kernels=added),
    ):
        scanners = {sample.scanner for sample in source.list_samples({}, 0).samples}
        assert scanners == {"SIEMENS BodySharp", "SIEMENS b30f"}
    source = Dicom(str(tmp_path), label="kernel_group", kernels=added, broken="skip")
    assert source.list_samples({}, 0).classes == ("bone", "lung")
    by_name = Dicom(str(tmp_path), manifest=str(table), series=SeriesChoice(("body sharp", "soft")))
    assert len(by_name.list_samples({}, 0).samples) == 6


@pytest.mark.slow
def test_user_defined_ct_kernel_appears_in_qa_protocol_name(tmp_path: Path) -> None:
    (file,) = phantom(tmp_path / "in", 0)
    data = dcmread(file)
    data.ConvolutionKernel = "BODY SHARP"
    data.save_as(file)
    data.QualityControlImage, data.SOPInstanceUID, data.SeriesInstanceUID = "NO", "1.2.3", "1.2.4"
    data.save_as(tmp_path / "in/patient.dcm")
    table = tmp_path / "kernels.yaml"
    table.write_text("kernels: {BodySharp: {group: lung}}")
    assert "kV, BodySharp, " in run_twin_command("qa", file, "--kernels", table)[1]
    for out, options in (("with", ("--kernels", table)), ("without", ())):
        run_twin_command(
            "watch", file.parent, "--once", "--every", "0.05", "--out", tmp_path / out, *options
        )
    state = load_twin_log(tmp_path / "with", "siemens-1").state
    assert (state.get("config.kernel"), state.get("config.kernel_group")) == ("BodySharp", "lung")
    assert "BodySharp" in state.get("qa.protocol")
