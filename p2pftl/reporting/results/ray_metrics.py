"""Export of metrics to Prometheus and the Ray dashboard, through `ray.util.metrics`."""

from p2pftl.core import events
from p2pftl.core.events import Event
from p2pftl.reporting.results.run_state import RunState


class RayMetrics:
    """Event sink that exports the metrics of a run. Create it after Ray has started.

    All metrics have the tag `twin`.

    - p2pftl_loss, p2pftl_staleness_seconds, p2pftl_round: gauges
    - p2pftl_score: gauge, also with the tags `metric` (its key) and `split` ("validation", "test")
    - p2pftl_bytes_sent: counter
    - p2pftl_device_quality, p2pftl_device_health (its lowest part): gauges, 0 to 1
    - p2pftl_device_lifecycle: gauge, also with the tag `state`; 1 for the current state of the
      scanner, 0 for earlier ones
    """

    def __init__(self) -> None:
        from ray.util import metrics

        tags = ("twin",)
        self._run_state = RunState()
        self._loss = metrics.Gauge(
            "p2pftl_loss", "Mean training loss of the last local training.", tags
        )
        self._score = metrics.Gauge(
            "p2pftl_score", "Last value of a metric.", ("twin", "metric", "split")
        )
        self._staleness = metrics.Gauge(
            "p2pftl_staleness_seconds", "Mean age of what was merged last, virtual seconds.", tags
        )
        self._round = metrics.Gauge("p2pftl_round", "Rounds done.", tags)
        self._quality = metrics.Gauge(
            "p2pftl_device_quality", "How much a twin's device counts among its peers.", tags
        )
        self._health = metrics.Gauge(
            "p2pftl_device_health", "Lowest part of a device's health.", tags
        )
        self._lifecycle = metrics.Gauge(
            "p2pftl_device_lifecycle", "1 for the state a device is in.", ("twin", "state")
        )
        self._bytes = metrics.Counter(
            "p2pftl_bytes_sent", "Bytes sent, headers and lost messages included.", tags
        )

    def __call__(self, event: Event) -> None:
        scanner = self._run_state.fleet.find_scanner(event.twin)
        last_lifecycle = scanner.lifecycle if scanner else ""
        self._run_state.apply_event(event)
        twin = {"twin": event.twin}
        match event:
            case events.TrainingFinished() if event.loss is not None:
                self._loss.set(event.loss, tags=twin)
            case events.Scored():
                for metric in self._run_state.metrics:
                    if (value := event.metrics.get(metric.key)) is not None:
                        tags = {**twin, "metric": metric.key, "split": event.split}
                        self._score.set(float(value), tags=tags)
            case events.Merged():
                self._staleness.set(event.staleness, tags=twin)
            case events.RoundDone():
                self._round.set(self._run_state.get_participant(event.twin).round, tags=twin)
            case events.MessageSent() if event.bytes > 0:
                self._bytes.inc(event.bytes, tags=twin)
            case events.DeviceChanged():
                self._export_device(event, last_lifecycle)
            case _:
                pass

    def _export_device(self, event: events.DeviceChanged, last_lifecycle: str) -> None:
        twin = {"twin": event.twin}
        self._quality.set(event.quality, tags=twin)
        health = [value for value in event.health.values() if value is not None]
        if health:
            self._health.set(min(health), tags=twin)
        if last_lifecycle and last_lifecycle != event.lifecycle:
            self._lifecycle.set(0.0, tags={**twin, "state": last_lifecycle})
        self._lifecycle.set(1.0, tags={**twin, "state": event.lifecycle})
