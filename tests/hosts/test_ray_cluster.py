"""The commands of docs/how-to/cluster.md, on hosts that share one folder and no home."""

import json
import re
import secrets
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from tests.support.hosts.namespaces import Host, Network
from tests.support.hub import save_timm_model
from tests.support.runs import ROOT, CliResult, run_locally, write_scenario

pytestmark = pytest.mark.live

PAGE = (ROOT / "docs/how-to/cluster.md").read_text(encoding="utf-8")
# the first block of the page: pairs of a command and the comment that says where it is run
COMMANDS = re.findall(r"^\$ (.*?) +# (.*)$", PAGE.split("```")[1], re.MULTILINE)
SCENARIO = {
    "seed": 3,
    "rounds": 2,
    "topology": {"use": "complete", "twins": 2},
    "data": {"use": "synthetic_ct", "patients": 16, "slices": 1, "size": 128},
    "training": {"batch": 4, "steps": 1},
}


@dataclass
class Cluster:
    """Hosts, the folder that stands for /shared, and the token that stands for SECRET."""

    net: Network
    shared: Path
    token: str = ""

    def shell(self, host: Host, command: str, cwd: Path | None = None) -> tuple[int, str]:
        """Run a command after those for every machine, and return its exit code and output."""
        script = "\n".join([*find_commands("on every machine"), command])
        script = script.replace("/shared", str(self.shared)).replace("SECRET", self.token)
        hide = [other.home for other in self.net.hosts.values() if other is not host]
        if host.name == "worker":
            hide.append(self.shared / "only-head")
        log = host.home / f"{secrets.token_hex(4)}.log"  # no pipe: Ray's daemons would hold it
        code = host.start(["bash", "-ec", script], log=log, hide=hide, cwd=cwd).wait(240)
        return code, log.read_text()

    def run(self, name: str, out: str, options: str = "") -> CliResult:
        """Run the scenario as the page says, on the host `name`, and with `out` for --out."""
        (command,) = find_commands("on any of them")
        command = re.sub(r"--out \S+", f"--out {out} {options}", command)
        code, text = self.shell(self.net.hosts[name], command, self.shared)
        return CliResult(code, text, "", self.shared / out.removeprefix("/shared/"))

    def locate_twins(self) -> set[str]:
        """Return the addresses of the hosts that had an actor of a twin in the last run."""
        nodes, actors = (
            json.loads(self.shell(self.net.hosts["head"], f"ray list {kind} --format json")[1])
            for kind in ("nodes", "actors")
        )
        addresses = {node["node_id"]: node["node_ip"] for node in nodes}
        twins = [actor for actor in actors if actor["name"].startswith("ct-")]
        last = max(twin["job_id"] for twin in twins)
        return {addresses[twin["node_id"]] for twin in twins if twin["job_id"] == last}


def find_commands(place: str) -> list[str]:
    return [command for command, comment in COMMANDS if comment.startswith(place)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Network() as net:
        made = Cluster(net, tmp_path_factory.mktemp("shared"))
        head, worker = net.add_host("head", "10.0.0.5"), net.add_host("worker")
        (made.shared / "only-head").mkdir()
        write_scenario(made.shared, SCENARIO)
        for host in head, worker:  # each earlier `ray.init` leaves such a file
            (host.home / ".ray").mkdir()
            (host.home / ".ray" / "auth_token").write_text(secrets.token_hex(32))
        for command in find_commands("once"):
            made.token = head.run(["bash", "-ec", command]).stdout.strip()
        for host, place in (head, "on one machine"), (worker, "on each further one"):
            code, text = made.shell(host, "\n".join(find_commands(place)))
            assert code == 0, text
        yield made


@pytest.fixture(scope="module")
def local_digest(tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("local")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("P2PFTL_CACHE", str(folder / "cache"))
        return run_locally(write_scenario(folder, SCENARIO), out=folder / "run").digest


@pytest.mark.parametrize("driver", ["head", "worker"])
def test_documented_ray_cluster_commands_reproduce_local_run(
    cluster: Cluster, local_digest: str, driver: str
) -> None:
    ran = cluster.run(driver, f"/shared/runs/{driver}")
    assert ran.code == 0, ran.out
    assert ran.digest == local_digest
    assert cluster.locate_twins() == {"10.0.0.5", cluster.net.hosts["worker"].address}


def test_cluster_run_with_relative_output_path_resumes_from_another_host(cluster: Cluster) -> None:
    first = cluster.run("worker", "relative", "--set rounds=3")
    assert first.code == 0, first.out
    second = cluster.run("head", "relative", "--resume --set rounds=4")
    assert second.code == 0, second.out
    assert "continuing after round" in second.out


def test_driver_outside_ray_cluster_fails_with_join_command_hint(cluster: Cluster) -> None:
    cluster.net.add_host("laptop")
    ran = cluster.run("laptop", "/shared/runs/laptop")
    assert ran.code == 2, ran.out
    assert re.search(r"^E604 .*ray start --address=10\.0\.0\.5:6379", ran.out, re.MULTILINE)


def test_data_unreadable_on_ray_worker_fails_with_multi_site_tutorial_hint(
    cluster: Cluster,
) -> None:
    images = np.random.default_rng(0).integers(0, 256, (40, 32, 32), np.uint8)
    for number, image in enumerate(images):
        folder = cluster.shared / "only-head" / "ab"[number % 2]
        folder.mkdir(exist_ok=True)
        Image.fromarray(image).save(folder / f"{number}.png")
    data = "--set 'data={use: images, path: only-head, size: 32}'"
    ran = cluster.run("head", "/shared/runs/hidden", data)
    assert ran.code == 2, ran.out
    (line,) = re.findall(r"^E301 .*", ran.out, re.MULTILINE)
    assert cluster.net.hosts["worker"].address in line
    assert "all images" in line
    assert "docs/tutorials/three-hospitals.md" in line


def test_documented_ray_job_reproduces_local_run(cluster: Cluster, local_digest: str) -> None:
    (command,) = re.findall(r"^\$ (ray job submit .*)", PAGE, re.MULTILINE)
    code, text = cluster.shell(cluster.net.hosts["head"], command)
    assert code == 0, text
    assert CliResult(code, text, "", cluster.shared / "runs/job").digest == local_digest
    assert len(cluster.locate_twins()) == 2


@pytest.mark.parametrize("workers", [1, 2])
def test_run_folder_that_a_machine_lacks_is_refused_with_its_address(
    cluster: Cluster, workers: int
) -> None:
    ran = cluster.run("head", f"/shared/only-head/.run-{workers}", f"--workers {workers}")
    assert ran.code == 2, ran.out
    (line,) = re.findall(r"^E623 .*", ran.out, re.MULTILINE)
    assert cluster.net.hosts["worker"].address in line


@pytest.mark.parametrize("workers", [1, 2])
def test_weights_that_a_machine_lacks_are_refused_with_its_address(
    cluster: Cluster, workers: int
) -> None:
    folder = f"only-head/.weights-{workers}"
    save_timm_model(cluster.shared / folder)
    options = f"--workers {workers} --set 'model={{use: /shared/{folder}}}'"
    ran = cluster.run("head", f"/shared/runs/weights-{workers}", options)
    assert ran.code == 2, ran.out
    (line,) = re.findall(r"^E127 .*", ran.out, re.MULTILINE)
    assert cluster.net.hosts["worker"].address in line
