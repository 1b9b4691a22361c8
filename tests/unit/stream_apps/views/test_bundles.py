"""A record has the messages of all views, and each view still gets each of its own once."""

import random
from collections import defaultdict
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

from fluvial.base.formats.avro.decoder import Decoder
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.stream_apps.plan.views.shuffle_schemas import BUNDLE_SCHEMA
from fluvial.stream_apps.views.messages import shuffle
from fluvial.stream_apps.views.messages.bundles import BundledRecords, route_bundles
from fluvial.stream_apps.views.messages.shuffle import Barrier, Changes, Purge, Receiver, Sending
from fluvial.stream_apps.views.runtime.schedule import sum_pieces
from fluvial.stream_apps.views.storage.file_format import serialize_rows

VIEWS = ("hours", "days", "weeks")
OFFSETS = range(4)


def list_messages(view, offset):
    return [Changes(serialize_rows(pa.table({view: range(70 * offset + 1)}))), Purge(), Barrier(offset + 1)]


def send(views):
    """Return a flow for each record that one receiver gets."""
    bundled = BundledRecords("topic", BUNDLE_SCHEMA)
    for view in views:
        for offset in OFFSETS:
            sending = Sending(0, 0, node=-2, sender=5, sender_offset=offset, part=view, recipients=f"{view}@0,top@1")
            bundled.add(sending, [(0, message) for message in list_messages(view, offset)])
    decoder = Decoder(BUNDLE_SCHEMA, SimpleNamespace(by_id=lambda _: BUNDLE_SCHEMA))
    flows = []
    for offset, record in enumerate(bundled.encode(schema_id=1).records):
        events = decoder.decode(columns_of("topic", 0, [PlainRecord(offset, 0, None, record.value, ())], offset + 1))
        batch = SimpleNamespace(events=events, kind=np.zeros(1), offset=np.array([offset]), topic="topic", partition=0)
        flows.append(SimpleNamespace(batch=batch, records=batch))
    return flows


def test_further_views_add_no_records():
    assert len(send(VIEWS)) == len(send(VIEWS[:1])) == len(OFFSETS)


def test_different_pieces_of_a_record_give_different_lineages():
    flow, *_ = send(VIEWS)
    routes = route_bundles(flow)
    assert len({sum_pieces(flow, routes["top@1", view]) for view in VIEWS}) == len(VIEWS)


@pytest.mark.parametrize("seed", range(3))
def test_messages_arrive_once_whichever_views_are_sent_together(seed, monkeypatch):
    monkeypatch.setattr(shuffle, "PIECE_BYTES", 900)
    # A former owner with all views, its successor without one of them, and the lane of that one.
    senders = [send(views) for views in (VIEWS, VIEWS[1:], VIEWS[:1])]
    turns = [flows for flows in senders for _ in flows]
    random.Random(seed).shuffle(turns)
    receivers = defaultdict(Receiver)
    received = defaultdict(list)
    for flow in (flows.pop(0) for flows in turns):
        assert flow.batch.events.spans("pieces").length[0] < 1_000
        for address, pieces in route_bundles(flow).items():
            received[address] += receivers[address].receive(pieces).get(0, ())
    for view in VIEWS:
        expected = [((-2, 5), message) for offset in OFFSETS for message in list_messages(view, offset)]
        assert received[f"{view}@0", view] == received["top@1", view] == expected
