"""Concurrent small requests are checked as one batch, and each is answered as if it had been alone."""

import asyncio
import random

import pytest

from fluvial.base.web.keys import Grant
from fluvial.producers.gateway.combining import EventList, validate_objects
from fluvial.producers.gateway.idempotency import RequestId
from fluvial.producers.gateway.ingest import SMALL_BATCH_EVENTS, UnacknowledgedError
from support.gateway_ingest import NOW_MS, READINGS, HeldPublisher, ingest_service, published_readings, reading
from support.transport import eventually

ANYONE = Grant("anyone")
CHANGES = [{}] * 8 + [{"value": "warm"}, {"value": "2.5"}, {"colour": 1}, {"sensor_id": "b"}, {"unit": "x" * 10**6}]


def submit(ingest, events, grant=ANYONE, validate=validate_objects, **options):
    return asyncio.ensure_future(
        ingest.submit(READINGS, grant, len(events), EventList(events, validate), size=1, **options)
    )


@pytest.mark.parametrize("seed", range(5))
async def test_each_request_gets_its_own_answer_and_all_keep_their_order(seed):
    rng = random.Random(seed)
    publisher = HeldPublisher()
    ingest = ingest_service(publisher)
    numbers = iter(range(10**6))
    requests = []
    for _ in range(150):
        size = rng.choice([0, 1, 1, 1, 1, 3, 40] * 5 + [SMALL_BATCH_EVENTS])
        changes = CHANGES if size < 40 else CHANGES[:-1]
        events = [reading(sequence=next(numbers), **rng.choice(changes)) for _ in range(size)]
        requests.append((events, Grant("device", prefix=rng.choice(["", "s", "b"]))))
    results = await asyncio.gather(*(submit(ingest, events, grant) for events, grant in requests))
    expected_records = []
    for (events, grant), result in zip(requests, results, strict=True):
        alone = ingest.topics[READINGS].from_objects(events, NOW_MS, prefix=grant.prefix)
        assert (result.accepted, result.rejected) == (alone.accepted, alone.rejected)
        expected_records += alone.list_records()
    assert [(key, value) for _, key, value in publisher.records] == expected_records


async def test_only_a_lone_request_is_checked_alone(monkeypatch):
    # On a busy machine, the first check can outlast the usual time of collecting.
    monkeypatch.setattr("fluvial.producers.gateway.combining.COLLECT_SECONDS", 3_600)
    monkeypatch.setattr("fluvial.producers.gateway.combining.MAX_COMBINED_EVENTS", 100)
    sizes = []

    def validate(validator, events, now_ms, prefix):
        sizes.append(len(events))
        return validate_objects(validator, events, now_ms, prefix)

    ingest = ingest_service(HeldPublisher())
    first = submit(ingest, [reading()], validate=validate)
    await asyncio.sleep(0)
    assert first.done()
    others = [submit(ingest, [reading()], validate=validate, request_id=RequestId(str(n), 0)) for n in range(100)]
    await asyncio.gather(*others)
    assert sizes == [1, 100]


async def test_a_request_that_breaks_the_check_or_leaves_affects_no_other():
    def validate(validator, events, now_ms, prefix):
        if any(event["metric"] == "breaks" for event in events):
            raise ZeroDivisionError
        return validate_objects(validator, events, now_ms, prefix)

    publisher = HeldPublisher()
    ingest = ingest_service(publisher)
    requests = [
        submit(ingest, [reading(metric=name)], validate=validate) for name in ("a", "b", "breaks", "leaves", "c")
    ]
    await asyncio.sleep(0)
    requests[3].cancel()
    outcomes = await asyncio.gather(*requests, return_exceptions=True)
    assert [type(outcome).__name__ for outcome in outcomes[2:4]] == ["ZeroDivisionError", "CancelledError"]
    assert [event["metric"] for event in published_readings(publisher)] == ["a", "b", "c"]
    assert ingest.waiting == 0


async def test_no_request_is_answered_before_kafka_has_its_events():
    publisher = HeldPublisher()
    publisher.hold()
    ingest = ingest_service(publisher)
    requests = [submit(ingest, [reading(sequence=number)]) for number in range(10)]
    await eventually(lambda: publisher.held == len(requests))
    assert not any(request.done() for request in requests)
    publisher.release()
    assert [result.accepted for result in await asyncio.gather(*requests)] == [1] * 10


async def test_each_request_is_told_when_kafka_takes_too_long():
    publisher = HeldPublisher()
    publisher.hold()
    ingest = ingest_service(publisher, ack_timeout_seconds=0.01)
    outcomes = await asyncio.gather(*(submit(ingest, [reading()]) for _ in range(5)), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [UnacknowledgedError] * 5
