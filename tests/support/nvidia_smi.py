"""A stand-in for the command nvidia-smi."""

import os
from pathlib import Path

import pytest


def pretend_gpus(folder: Path, monkeypatch: pytest.MonkeyPatch, *mebibytes: object) -> None:
    """Let this process and its children find one card for each amount of free memory."""
    rows = [f"echo '{index}, GPU-{index}abc, {size}'" for index, size in enumerate(mebibytes)]
    (folder / "nvidia-smi").write_text("\n".join(["#!/bin/sh", *rows]))
    (folder / "nvidia-smi").chmod(0o755)
    monkeypatch.setenv("PATH", str(folder), prepend=os.pathsep)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.delenv("CUDA_DEVICE_ORDER", raising=False)
