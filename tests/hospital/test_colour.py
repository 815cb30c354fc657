"""The federation's scenario, not a site's images, decides between colour and grey."""

from pathlib import Path

import pytest
from PIL import Image

import p2pftl
from tests.support.data.colour_images import make_colour_images
from tests.support.hospital import single_site
from tests.support.hospital.nodes import SCENARIO

pytestmark = pytest.mark.slow


def replace_with_colour_images(folder: Path) -> None:
    files = sorted(folder.glob("north/ct/*/*.png"))
    for file, image in zip(files, make_colour_images(len(files)), strict=True):
        Image.fromarray(image).save(file)


def test_site_with_colour_images_refuses_config_without_explicit_colour_setting(
    tmp_path: Path,
) -> None:
    single_site.init(tmp_path, "--allow-non-private")
    replace_with_colour_images(tmp_path)
    result = single_site.join(tmp_path)
    assert result.exit_code == 2
    assert "data.colour" in result.output


@pytest.mark.parametrize("has_colour_images", [False, True])
def test_colour_setting_gives_three_channel_network_even_at_site_with_grey_images(
    tmp_path: Path, has_colour_images: bool
) -> None:
    single_site.init(tmp_path, "--allow-non-private")
    if has_colour_images:
        replace_with_colour_images(tmp_path)
    run = single_site.run(tmp_path, data=SCENARIO["data"] | {"colour": True})
    assert p2pftl.load_model(run / "models/ct-01.safetensors").card["input"]["channels"] == 3
