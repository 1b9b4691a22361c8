"""Select plans that can trigger a planted bug, or change plans so that they do."""

from collections.abc import Sequence
from dataclasses import replace

from fluvial.base.formats.durations import DAY_MS
from fluvial.testing.simulation import Fault, FaultKind
from support.simulated.long_plans import START_MS
from support.simulated.runs import Plan


def always(plan: Plan) -> bool:
    """Accept every plan."""
    return True


def restarts(plan: Plan) -> bool:
    """Accept plans that kill a worker after it has written checkpoints."""
    return any(f.kind == "kill" and f.target.startswith("worker") and f.at > 12 for f in plan.faults)


def many_restarts(plan: Plan) -> Plan:
    """Kill workers repeatedly, with frequent checkpoints to resume from."""
    kills = [
        Fault(at * plan.duration, "kill", f"worker{i % 2}", 0.5)
        for i, at in enumerate((0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9))
    ]
    return replace(plan, faults=tuple(kills), checkpoint_seconds=3.0, static_members=True)


def lost_deliveries(plan: Plan) -> bool:
    """Accept plans in which deliveries to Kafka fail."""
    return plan.network_conditions.delivery_lost > 0


def deliveries_lost_between_checkpoints(plan: Plan) -> Plan:
    """Let deliveries fail so late that checkpoints are written before the error is reported."""
    conditions = replace(plan.network_conditions, latency=(0.002, 0.04), delivery_lost=0.06)
    return replace(
        plan,
        faults=(),
        network_conditions=conditions,
        checkpoint_seconds=3.0,
        failpoint_probability=0.0,
    )


def _sink_faults(plan: Plan, kind: FaultKind, times: Sequence[float]) -> tuple[Fault, ...]:
    return tuple(Fault(at * plan.duration, kind, f"sink{i % 2}", 2.0) for i, at in enumerate(times))


def sinks_killed_amid_an_outage(plan: Plan) -> Plan:
    """Kill both sinks while they wait for Cassandra."""
    outage = Fault(0.4 * plan.duration, "node down", "node1 node2", 0.5 * plan.duration)
    return replace(plan, faults=(outage, *_sink_faults(plan, "kill", (0.6, 0.65, 0.8, 0.85))), max_fetch_records=5)


def sinks_stopped_amid_an_outage(plan: Plan) -> Plan:
    """Stop both sinks while they wait for Cassandra, so that they abandon writes."""
    outage = Fault(0.4 * plan.duration, "node down", "node1 node2", 0.5 * plan.duration)
    return replace(plan, faults=(outage, *_sink_faults(plan, "stop", (0.6, 0.85))))


def sinks_killed_amid_waiting_writes(plan: Plan) -> Plan | bool:
    """Kill sinks while some writes still wait and later ones are acknowledged."""
    if len({m.event["device"] for m in plan.messages}) < 6 or len(plan.messages) < 45:
        return False
    kills = _sink_faults(plan, "kill", (0.5, 0.65, 0.8, 0.95))
    return replace(
        plan,
        faults=kills,
        replica_conditions=replace(plan.replica_conditions, hot=0.4),
        max_fetch_records=5,
        fetch_wait=(1.0, 3.0),
    )


def sink_zombie(plan: Plan) -> bool:
    """Accept plans that pause a sink until others take over its partitions."""
    return any(f.kind in ("pause", "replace") and f.target.startswith("sink") and f.seconds > 12 for f in plan.faults)


def garbage(plan: Plan) -> bool:
    """Accept plans with messages that are not events."""
    return any(m.garbage for m in plan.messages)


def old_rows(plan: Plan) -> bool:
    """Accept plans with rows that are past their retention."""
    is_old = any(m.event["event_time"] < START_MS - 3 * DAY_MS // 2 for m in plan.messages)
    return is_old and plan.topology in ("devices", "rollup")


def many_restarts_and_repeats(plan: Plan) -> Plan | bool:
    """Kill workers repeatedly if the plan has enough duplicate events."""
    return many_restarts(plan) if sum(m.copies > 1 for m in plan.messages) > 2 else False


def many_restarts_with_alerts(plan: Plan) -> Plan:
    """Kill workers repeatedly while alerts are active."""
    return many_restarts(replace(plan, topology="devices"))


def with_late_events(plan: Plan, topology: str = "sessions") -> Plan:
    """Let every third event arrive long after its time."""
    messages = tuple(
        replace(m, event=m.event | {"event_time": m.event["event_time"] - 12_000 - 1_700 * (i % 20)})
        if i % 3 == 0
        else m
        for i, m in enumerate(plan.messages)
    )
    return replace(plan, messages=messages, topology=topology)
