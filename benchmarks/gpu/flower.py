"""Flower's FedAvg in its simulation engine on Ray. Every site is scored in each round."""

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.gpu.workloads import BATCH, Images, Job, read_job


def run(job: Job) -> None:
    """Run a job with `job.clients` clients on the GPU at a time."""
    client = ClientApp()
    server = ServerApp()

    def load_network(message: Message) -> nn.Module:
        network = job.build_network()
        network.load_state_dict(message.content["arrays"].to_torch_state_dict())
        return network.to(job.device)

    @client.train()
    def train(message: Message, context: Context) -> Message:
        network = load_network(message)
        images = Images(job.work, int(context.node_config["partition-id"]), "train")
        round = message.content["config"]["server-round"]
        job.train(network, DataLoader(images, BATCH, shuffle=True), round)
        metrics = MetricRecord({"num-examples": len(images)})
        content = {"arrays": ArrayRecord(network.state_dict()), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    @client.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        images = Images(job.work, int(context.node_config["partition-id"]), "test")
        scores = job.evaluate(load_network(message), DataLoader(images, BATCH))
        metrics = MetricRecord({**scores, "num-examples": len(images)})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    @server.main()
    def serve(grid: Grid, context: Context) -> None:
        sites = job.work.sites
        fedavg = FedAvg(min_available_nodes=sites, min_train_nodes=sites, min_evaluate_nodes=sites)
        fedavg.start(grid, ArrayRecord(job.build_network().state_dict()), num_rounds=job.rounds)

    share = 1 / job.clients if job.device == "cuda" else 0.0
    backend = {
        "client_resources": {"num_cpus": 1, "num_gpus": share},
        "init_args": {"include_dashboard": False},
    }
    run_simulation(server, client, num_supernodes=job.work.sites, backend_config=backend)


if __name__ == "__main__":
    run(read_job())
