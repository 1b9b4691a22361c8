"""Internals of Faust that the sink uses in addition to the transport: the state of rebalances, and pausing partitions."""

import inspect

from fluvial.base.transport.app import BatchTopic, batch_app
from fluvial.base.transport.consumer import Consumer
from fluvial.settings import KafkaSettings


def test_flow_control_shows_a_running_rebalance() -> None:
    app = batch_app("contract", KafkaSettings(), topics=[BatchTopic("t")])
    app.flow_control.resume()
    assert app.flow_control.is_active()
    app.flow_control.suspend()
    assert not app.flow_control.is_active()
    assert app.rebalancing is False


def test_consumer_can_pause_partitions_and_shows_a_stopped_flow() -> None:
    for name in ("pause_partitions", "resume_partitions", "assignment", "stop_flow", "resume_flow"):
        assert callable(getattr(Consumer, name))
    assert inspect.getattr_static(Consumer, "flow_active") is not None
