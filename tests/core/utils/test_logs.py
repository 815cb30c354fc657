"""The log file, and the handlers of an application that uses p2pftl."""

import logging
import resource

import pytest

from p2pftl.core.errors import UsageError
from p2pftl.core.utils import log_file
from p2pftl.core.utils.log_file import LOG_FILE, OLD_LOG_FILE, LogFile
from p2pftl.core.utils.logs import notices, show_notices

logger = logging.getLogger("p2pftl.test")
SECRET = "DOE^JANE"


def test_log_file_buffers_records_until_enabled_and_appends(tmp_path):
    for text in ("first", "second"):
        with LogFile(tmp_path) as log:
            logger.info(text)
            assert (tmp_path / LOG_FILE).exists() == (text == "second")
            log.enable()
    logger.warning("later")
    lines = (tmp_path / LOG_FILE).read_text().splitlines()
    assert [line.split()[-1] for line in lines if logger.name in line] == ["first", "second"]


@pytest.mark.parametrize(
    ("error", "shown"), [(KeyError(SECRET), "KeyError"), (UsageError("E604", "no Ray"), "E604")]
)
def test_log_file_records_final_error_but_omits_third_party_messages(
    tmp_path, caplog, error, shown
):
    def fail():
        with LogFile(tmp_path, enabled=True):
            logging.getLogger("pydicom").error(SECRET)
            logger.error("caught", exc_info=ValueError(SECRET))
            raise error from ValueError(SECRET)

    with pytest.raises(type(error)):
        fail()
    text = (tmp_path / LOG_FILE).read_text()
    assert shown in text
    assert SECRET not in text


def test_log_file_escapes_injected_lines_and_control_characters(tmp_path):
    # Not through a logger: pytest would capture the surrogate, which xdist cannot send.
    record = logging.makeLogRecord({"msg": "peer\n2030 ERROR\x1b[2J\udc80"})
    LogFile(tmp_path, enabled=True).handle(record)
    assert (tmp_path / LOG_FILE).read_text().splitlines()[-1] == r"    2030 ERROR\x1b[2J\udc80"


def test_log_file_is_rotated_and_private(tmp_path, monkeypatch):
    monkeypatch.setattr(log_file, "MAX_LOG_BYTES", 1000)
    with LogFile(tmp_path, enabled=True):
        for number in range(100):
            logger.info("%d", number)
    files = sorted(tmp_path.iterdir())
    assert [file.name for file in files] == [LOG_FILE, OLD_LOG_FILE]
    assert all(file.stat().st_size < 1100 and not file.stat().st_mode & 0o077 for file in files)
    assert files[0].read_text().endswith(" 99\n")


def test_log_file_drops_records_on_full_disk_and_recovers(tmp_path, capsys):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    with LogFile(tmp_path, enabled=True):
        resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))
        try:
            logger.info("lost")
        finally:
            resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        logger.info("kept")
    text = (tmp_path / LOG_FILE).read_text()
    assert ("lost" in text, "kept" in text, capsys.readouterr().err) == (False, True, "")


def test_logging_respects_log_level_of_host_application(tmp_path, caplog, capsys):
    with show_notices(), show_notices(), LogFile(tmp_path):
        notices.info("notice")
        logger.info("info")
        logger.warning("during")
    logger.info("info")
    logger.warning("after")
    assert caplog.messages == ["during", "after"]
    assert capsys.readouterr().out == "notice\n"
