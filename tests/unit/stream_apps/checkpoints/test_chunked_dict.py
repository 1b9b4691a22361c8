"""The chunks of a dict always form the JSON of its items."""

import json
import random

from fluvial.stream_apps.checkpoints import chunked_dict


def test_chunks_equal_a_dict_and_are_used_again(monkeypatch):
    monkeypatch.setattr(chunked_dict, "CHUNK_ITEMS", 2)
    rng = random.Random(0)
    items = chunked_dict.ChunkedDict()
    model = {}
    for value in range(500):
        key = rng.randrange(8)
        if rng.random() < 0.5:
            items[key] = model[key] = value
        else:
            assert items.pop(key, None) == model.pop(key, None)
        pairs = json.loads(b"[%b]" % b"".join(items.encode_items()))
        assert sorted(map(tuple, pairs)) == sorted(items.items()) == sorted(model.items())
    assert len(items.encode_items()) <= 4
