"""Check that a refactoring changed no result: `make guard BASE=REVISION`.

Small versions of all shipped scenarios and of their variants are run by the working tree and by
another revision or checkout. Model tensors, event digests, summaries and report text are compared.

python -m benchmarks.guard BASE [--only PATTERN] [--no-variants] [--compare models digest ...]
"""

import argparse
import difflib
import hashlib
import html
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import yaml
from safetensors.numpy import load_file

from p2pftl.core.errors import P2pftlError
from p2pftl.learning.config import PretrainedSpec
from p2pftl.learning.networks.pretrained.hub import pin_model

ROOT = Path(__file__).resolve().parents[1]
CACHE = ROOT / ".cache" / "guard"
ASPECTS = ("models", "digest", "summary", "report")
# Upper limits by key, wherever the key stands, so that renamed sections are still found.
LIMITS = {"rounds": 3, "steps": 2, "epochs": 1, "fine_tune": 1, "max_patients": 12, "size": 128}
SMALL_IMAGES = {"size": 64}  # for the data sources that allow them
PATIENTS_PER_TWIN = 5
MIN_PATIENTS = 24
SHOWN_DIFF_LINES = 12
WALL_TIME = re.compile(r"(?<=wall time\n)[\d:]+|[\d:]+(?= wall)")

# One process runs all scenarios of a checkout, because importing torch takes longer than a run.
DRIVER = """
import json, sys, time
from p2pftl.cli.main import app
for name, arguments in json.load(sys.stdin):
    started = time.monotonic()
    app(["run", *arguments, "--executor", "local", "--quiet"], standalone_mode=False)
    print(f"{name}: {time.monotonic() - started:.0f} s", file=sys.stderr, flush=True)
"""

Results = dict[str, dict[str, str]]  # run -> aspect -> text


def shrink_scenario(document: dict[str, Any]) -> dict[str, Any]:
    """Return a scenario with less data and training that spans the same virtual time.

    Scripted incidents therefore still fall within the run.
    """
    topology = document["topology"]
    twins = topology.get("twins") or len(topology.get("names", ())) or 12
    patients = max(MIN_PATIENTS, PATIENTS_PER_TWIN * twins)
    if document["data"]["use"] == "domains":
        patients = MIN_PATIENTS
    limits = LIMITS | {"patients": patients, "min_patients": 2}
    small: dict[str, Any] = _apply_limits(document, limits)
    for key, section in document.items():
        if isinstance(section, dict) and "seconds_per_sample" in section:
            steps = section.get("steps", 1) / small[key].get("steps", 1)
            small[key]["seconds_per_sample"] *= steps * document["rounds"] / small["rounds"]
    return small


def _apply_limits(value: Any, limits: Mapping[str, int]) -> Any:
    if not isinstance(value, dict):
        return value
    if {"path", "manifest"} & value.keys() or str(value.get("use")).endswith("_boxes"):
        value = {"size": SMALL_IMAGES["size"], **value} if "boxes" in value["use"] else value
        limits = {**limits, **SMALL_IMAGES}
    return {
        key: min(part, limits[key])
        if key in limits and isinstance(part, int)
        else _apply_limits(part, limits)
        for key, part in value.items()
    }


def _has_data(text: str) -> bool:
    """Return whether the real data that the text of a scenario names are here."""
    paths = re.findall(r"\$P2PFTL_DATA[\w./-]*", text)
    return all(Path(os.path.expandvars(path)).exists() for path in paths)


def list_hub_models(text: str) -> list[str]:
    """Return the names of the Hugging Face Hub's models in the text of a scenario."""
    return sorted(set(re.findall(r"\b(?:use|model): (\w[\w.-]*/[\w.-]+)(?=[\s,}])", text)))


def _can_fetch(name: str) -> bool:
    try:
        pin_model(PretrainedSpec(backbone=name))
    except P2pftlError:
        return False
    return True


def prepare_runs(checkout: Path, *, variants: bool) -> Iterator[tuple[str, list[str]]]:
    """Shrink the scenarios of a copied checkout in place; yield each run's name and arguments."""
    for path in sorted((checkout / "scenarios").rglob("*.yaml")):
        relative = path.relative_to(checkout)
        name = str(relative.relative_to("scenarios").with_suffix(""))
        text = path.read_text("utf-8")
        if not _has_data(text):
            print(f"skipped {name}: its data are not in $P2PFTL_DATA")
            continue
        if not all(map(_can_fetch, list_hub_models(text))):
            print(f"skipped {name}: its pretrained models cannot be had")
            continue
        document = shrink_scenario({"seed": 1, **yaml.safe_load(text)})
        path.write_text(yaml.safe_dump(document, sort_keys=False), "utf-8")
        yield name, [str(relative)]
        for variant in document.get("variants", ()) if variants else ():
            yield f"{name}:{variant}", [str(relative), "--variant", variant]


def read_run(folder: Path) -> dict[str, str]:
    """Return each aspect of a run as text, without wall times and package versions.

    A run that failed has no aspects.
    """
    if not (folder / "summary.json").exists():
        return {}
    summary = json.loads((folder / "summary.json").read_text("utf-8"))
    digest = summary.pop("digest")
    del summary["wall_seconds"], summary["versions"]
    # The metadata of a model file hold the event digest, so only the tensors are hashed.
    models = sorted(_hash_tensors(file) for file in folder.rglob("*.safetensors"))
    pages = "\n".join(_extract_text(page) for page in sorted(folder.rglob("*.html")))
    return {
        "models": "\n".join(models),
        "digest": digest,
        "summary": json.dumps(summary, indent=1, sort_keys=True),
        "report": pages.replace(digest, "DIGEST"),
    }


def _hash_tensors(file: Path) -> str:
    tensors = load_file(file)
    content = b"".join(tensors[name].tobytes() for name in sorted(tensors))
    return f"{file.name} {hashlib.sha256(content).hexdigest()}"


def _extract_text(page: Path) -> str:
    markup = re.sub(r"<(style|script).*?</\1>", "", page.read_text("utf-8"), flags=re.DOTALL)
    lines = (" ".join(html.unescape(part).split()) for part in re.split(r"<[^>]+>", markup))
    return WALL_TIME.sub("WALL", "\n".join(line for line in lines if line))


def copy_checkout(source: str, target: Path) -> None:
    """Copy the files of a checkout's folder, or of a git revision of this repository."""
    if not Path(source).is_dir():
        archive = target.with_suffix(".tar")
        _git(ROOT, "archive", "--output", str(archive), source)
        with tarfile.open(archive) as files:
            files.extractall(target, filter="data")
        return
    for name in _git(Path(source), "ls-files", "-co", "--exclude-standard").splitlines():
        if (file := Path(source, name)).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, target / name)


def _git(folder: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=folder, text=True).strip()


def install_checkout(source: str, folder: Path) -> tuple[Path, Path]:
    """Copy and install a checkout or revision in `folder`. Return the copy and its PYTHONPATH."""
    checkout = folder / "checkout"
    packages = folder / "packages"
    copy_checkout(source, checkout)
    # Policies are entry points, so each checkout needs its own installed metadata.
    install = ["install", "--no-deps", "--no-build-isolation", f"--target={packages}"]
    subprocess.run(
        [sys.executable, "-m", "pip", *install, checkout], check=True, capture_output=True
    )
    return checkout, packages


def run_checkout(source: str, *, only: str, variants: bool) -> Results:
    """Run the scenarios of a checkout or revision with its own code."""
    with tempfile.TemporaryDirectory() as name:
        checkout, packages = install_checkout(source, Path(name))
        prepared = prepare_runs(checkout, variants=variants)
        runs = {run: arguments for run, arguments in prepared if re.search(only, run)}
        commands = [
            (f"{source} {run}", [*arguments, "--out", f"runs/{run}"])
            for run, arguments in runs.items()
        ]
        # A shared cache of synthetic images would hide changes of their generator.
        variables = {"PYTHONPATH": str(packages), "P2PFTL_CACHE": str(Path(name, "cache"))}
        subprocess.run(
            [sys.executable, "-P", "-c", DRIVER],
            input=json.dumps(commands),
            cwd=checkout,
            env=os.environ | variables | {"OMP_NUM_THREADS": "1"},
            stdout=subprocess.DEVNULL,
            text=True,
            check=True,
        )
        return {
            run: {
                aspect: text.replace(name, "TMP")
                for aspect, text in read_run(checkout / "runs" / run).items()
            }
            for run in runs
        }


def collect_results(source: str, *, only: str, variants: bool) -> Results:
    """Run a checkout or revision; the results of a revision are cached in `.cache/guard`."""
    if Path(source).is_dir():
        return run_checkout(source, only=only, variants=variants)
    key = [
        _git(ROOT, "rev-parse", f"{source}^{{tree}}"),
        only,
        variants,
        Path(__file__).read_text(),
    ]
    file = CACHE / f"{hashlib.sha256(json.dumps(key).encode()).hexdigest()[:16]}.json"
    if not file.exists():
        results = run_checkout(source, only=only, variants=variants)
        CACHE.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(results), "utf-8")
    cached: Results = json.loads(file.read_text("utf-8"))
    return cached


def find_differences(before: Results, after: Results, aspects: Sequence[str]) -> Iterator[str]:
    """Yield a description of each difference. A renamed run is recognised by its models."""
    removed = {run: before[run] for run in before if run not in after}
    for run, new in after.items():
        renamed = (name for name, old in removed.items() if old.get("models") == new.get("models"))
        old = before[run] if run in before else removed.pop(next(renamed, ""), None)
        if not (old and new):
            yield f"{run}: " + ("new run" if new and old is None else "failed, see above")
            continue
        for aspect in aspects:
            if old[aspect] != new[aspect]:
                lines = difflib.unified_diff(old[aspect].split("\n"), new[aspect].split("\n"), n=0)
                changed = [line[:200] for line in list(lines)[2:] if not line.startswith("@@")]
                yield "\n    ".join([f"{run}: {aspect} changed", *changed[:SHOWN_DIFF_LINES]])
    yield from (f"{run}: run is gone" for run in removed)


def main() -> None:
    """Print all differences; the exit code is 1 if there are any."""
    options = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    options.add_argument("base", help="git revision, or folder of another checkout")
    options.add_argument("new", nargs="?", default=str(ROOT), help="default: the working tree")
    options.add_argument("--only", default="", metavar="PATTERN", help="runs to keep, by name")
    options.add_argument("--no-variants", dest="variants", action="store_false")
    options.add_argument("--compare", nargs="+", choices=ASPECTS, default=ASPECTS)
    chosen = options.parse_args()
    with ThreadPoolExecutor(2) as pool:
        before, after = pool.map(
            lambda source: collect_results(source, only=chosen.only, variants=chosen.variants),
            (chosen.base, chosen.new),
        )
    if not after:
        options.error(f"no run matches {chosen.only}")
    differences = list(find_differences(before, after, chosen.compare))
    verdict = f"{len(differences)} differences" if differences else "the same"
    print(*differences, f"{len(after)} runs; {', '.join(chosen.compare)}: {verdict}", sep="\n")
    sys.exit(bool(differences))


if __name__ == "__main__":
    main()
