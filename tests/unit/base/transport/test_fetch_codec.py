"""Fetch requests and responses equal those of aiokafka's own codec."""

import struct
from io import BytesIO

import pytest
from aiokafka.protocol.fetch import FetchRequest, FetchResponse_v11

from fluvial.base.transport.fetch_codec import EncodedFetch, raise_limits

REQUEST = FetchRequest(100, 1, 2 << 20, 1, [("a", [(0, 2**40, 7), (3, 0, 7)]), ("b", [])], rack_id="süd")
PARTITIONS = [
    (0, 0, 2**40, 90, 5, [(3, 8), (2**50, 9)], -1, b"records"),
    (1, 0, 4, 4, 0, [], 2, b""),
    (2, 6, -1, -1, -1, None, -1, None),
    (3, 0, 1, 1, 0, None, -1, b"last"),
]
RESPONSE = FetchResponse_v11(20, 0, 0, [("b", []), ("a", PARTITIONS)])


def decode(encoded):
    return EncodedFetch(REQUEST).prepare({FetchRequest.API_KEY: (4, 17)}).RESPONSE_TYPE.decode(BytesIO(encoded))


@pytest.mark.parametrize("newest_version", [4, 10, 11, 17])
def test_request_has_the_same_version_and_bytes(newest_version):
    versions = {FetchRequest.API_KEY: (4, newest_version)}
    packed, stock = EncodedFetch(REQUEST).prepare(versions), REQUEST.prepare(versions)
    assert (packed.API_VERSION, packed.encode()) == (stock.API_VERSION, stock.encode())


def test_limits_are_raised_only_for_the_chosen_partitions():
    request = FetchRequest(100, 1, 14, 1, [("a", [(0, 5, 7), (3, 6, 7)]), ("b", [(3, 0, 7)])])
    raise_limits(request, {("a", 3)}, 14)
    message = EncodedFetch(request).prepare({FetchRequest.API_KEY: (4, 17)})
    assert [partition[-1] for _, partitions in message.topics for partition in partitions] == [7, 14, 7]


def test_response_has_the_same_fields():
    assert vars(decode(RESPONSE.encode())) == vars(RESPONSE)


def test_truncated_response_is_rejected():
    encoded = RESPONSE.encode()
    for size in range(len(encoded)):
        with pytest.raises((ValueError, struct.error)):
            decode(encoded[:size])
