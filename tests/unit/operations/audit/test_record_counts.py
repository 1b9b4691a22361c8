"""The audit counts each record in the packs of a task once."""

import numpy as np

from fluvial.base.formats.packs import ENTRY, Pack
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.operations.audit.ledger import RecordCounter


def encode_pack(offsets: range, generation: int = 1) -> bytes:
    entries = np.zeros(len(offsets), ENTRY)
    entries["offset"] = offsets
    bounds = np.array([offsets.start]), np.array([offsets.stop])
    return Pack(generation, "", 0, *bounds, entries, np.zeros(0, np.uint8)).encode(1)


def test_repeated_and_fenced_records_do_not_count():
    values = [encode_pack(range(5)), None, encode_pack(range(5, 9), generation=0), encode_pack(range(3, 7))]
    records = [PlainRecord(offset, 0, None, value) for offset, value in enumerate(values)]
    log = RecordCounter({2: 0, 4: 0}, router_generation=1, rejections={(0, offset): ["v"] for offset in (4, 6, 8)})

    log.add(columns_of("orders.fluvial-tasks.1", 0, records, len(records)))

    assert log.counts == {2: 6, 4: 8}
    assert log.rejected_packs == {(0, 4): 0, (0, 6): 3}
    assert log.fenced_records == 4
