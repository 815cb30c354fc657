"""A federation cannot use a Python object, which no site could review."""

import hashlib
from pathlib import Path

from p2pftl.core import codes
from tests.support.hospital.consent_steps import agree, forge, make
from tests.support.hospital.nodes import approve, federate, read_error

SOURCE = b"raise SystemExit('the bundled file ran')"
SHA256 = hashlib.sha256(SOURCE).hexdigest()
REFERENCE = f"python-object:loss@sha256:{SHA256}"


def test_federate_refuses_the_scenario_of_a_run_with_a_python_object(sites_folder: Path) -> None:
    error = read_error(federate(sites_folder, training={"loss": REFERENCE}))
    assert error.startswith(codes.USER_CODE_NOT_LOADED)
    assert "Python object" in error


def test_site_refuses_a_python_object_even_if_it_is_approved_and_bundled(
    sites_folder: Path,
) -> None:
    make(sites_folder)
    forge(sites_folder, {"training": {"loss": REFERENCE}})
    assert read_error(agree(sites_folder)).startswith(codes.SITE_LIMIT)
    forge(sites_folder, {}, {"code/python-object.py": SOURCE})
    approve(sites_folder / "south/site", REFERENCE, SHA256)
    result = agree(sites_folder, command="check")
    assert result.exit_code != 0
    assert "Python object" in result.output
