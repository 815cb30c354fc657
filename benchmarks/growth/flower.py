"""Run the project with Flower's FedAvg, in its simulation engine on Ray."""

from flwr.app import ArrayRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation
from torch import nn
from torch.utils.data import DataLoader

from benchmarks.growth import project
from benchmarks.growth.project import BATCH, Images, Job, read_job


def build_client(job: Job) -> ClientApp:
    """Build a client that trains on its own data, and scores on its own test set."""
    app = ClientApp()

    def load_network(message: Message) -> nn.Module:
        network = job.build_network()
        network.load_state_dict(message.content["arrays"].to_torch_state_dict())
        return network

    @app.train()
    def train(message: Message, context: Context) -> Message:
        network = load_network(message)
        images = Images(int(context.node_config["partition-id"]), "data")
        round = message.content["config"]["server-round"]
        job.train(network, DataLoader(images, BATCH, shuffle=True), round)
        metrics = MetricRecord({"num-examples": len(images)})
        content = {"arrays": ArrayRecord(network.state_dict()), "metrics": metrics}
        return Message(RecordDict(content), reply_to=message)

    @app.evaluate()
    def evaluate(message: Message, context: Context) -> Message:
        images = Images(int(context.node_config["partition-id"]), "test")
        scores = project.evaluate(load_network(message), DataLoader(images, BATCH))
        metrics = MetricRecord({**scores, "num-examples": len(images)})
        return Message(RecordDict({"metrics": metrics}), reply_to=message)

    return app


def run(job: Job) -> None:
    """Run a job with one core for each client that is at work."""
    server = ServerApp()

    @server.main()
    def serve(grid: Grid, context: Context) -> None:
        sampled = round(job.fraction * job.sites)
        strategy = FedAvg(
            fraction_train=job.fraction,
            fraction_evaluate=job.fraction,
            min_available_nodes=job.sites,
            min_train_nodes=sampled,
            min_evaluate_nodes=sampled,
        )
        strategy.start(grid, ArrayRecord(job.build_network().state_dict()), num_rounds=job.rounds)

    resources = {"client_resources": {"num_cpus": 1, "num_gpus": 0.0}}
    run_simulation(server, build_client(job), num_supernodes=job.sites, backend_config=resources)


if __name__ == "__main__":
    run(read_job())
