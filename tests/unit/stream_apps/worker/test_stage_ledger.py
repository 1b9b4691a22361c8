"""The ledger of a partition's stage: it adds up at any offset, also for a view that was added later."""

from fluvial import Declaration
from support.stages import Stages, fetch, tick

TOPIC = "iot.readings"


def declare(*names):
    select = "SELECT sensor_id, count(*) AS n FROM iot_readings GROUP BY ALL"
    return Stages(Declaration.from_sql("".join(f"CREATE MATERIALIZED VIEW {name} AS {select};" for name in names)))


def write_log(count):
    """Return readings that each come twice. Every seventh record is not Avro."""
    fixed = {"sensor_id": "s", "site": "", "metric": "t", "value": 1.0, "unit": None}
    log = declare("first").log_of(TOPIC, [fixed | {"event_time": i // 2, "sequence": i // 2} for i in range(count)])
    return [record._replace(value=b"bad") if i % 7 == 3 else record for i, record in enumerate(log)]


def adds_up(counts):
    return counts["records"] == sum(counts[name] for name in ("ticks", "aggregated", "duplicates", "dead_lettered"))


def test_added_view_has_its_own_ledger():
    log = write_log(400)
    before = declare("first").new(TOPIC)
    before.process(fetch(before, log, end=300))
    stage = declare("first", "added").restart(before)
    assert stage.next_offset == 0

    assert stage.catch_up(fetch(stage, log, end=120)).dead == []  # they are already in the topic
    ledgers = stage.ledger()
    assert [(ledgers[name]["covered"], ledgers[name]["records"]) for name in ("first", "added")] == [
        (300, 300),
        (120, 120),
    ]
    assert ledgers["added"]["dead_lettered"] == 17
    assert all(map(adds_up, ledgers.values()))

    stage.process(fetch(stage, log, 300, 350))
    assert [stage.ledger()[name]["covered"] for name in ("first", "added")] == [350, 120]
    stage.catch_up(fetch(stage, log, 120))
    assert not stage.is_catching_up
    stage.process(fetch(stage, log, 350))
    both = declare("first", "added").new(TOPIC)
    both.process(fetch(both, log))
    assert stage.ledger() == both.ledger()


def test_ticks_of_earlier_releases_are_skipped_without_dead_letters():
    first, _, second = write_log(3)
    stage = declare("first").new(TOPIC)

    output = stage.process(fetch(stage, [first, tick(10**12), tick(10**12, b"s"), second]))

    assert output.dead == []
    counts = stage.ledger()["first"]
    assert (counts["records"], counts["ticks"], counts["aggregated"]) == (4, 2, 2)
