"""Records on their way to the producer."""

from fluvial.base.transport.outgoing import ProducerRecord, from_records


def test_values_of_single_records_are_not_copied():
    value = bytes(100_000)
    parts = from_records([ProducerRecord(b"key", None), ProducerRecord(None, b""), ProducerRecord(None, value)]).split(
        2
    )
    assert [part.count_bytes() for part in parts] == [3, len(value)]
    assert list(parts[0].values.as_iterable()) == [None, b""]
    assert next(iter(parts[1].values.as_iterable())) is value
