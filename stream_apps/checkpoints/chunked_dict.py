"""A dict for states that are stored as JSON. A checkpoint only encodes and writes the chunks in which items have changed.

Workers keep the state of alerts in it. A "chunk" here is a group of up to `CHUNK_ITEMS` items, whose JSON text is cached.
`join_blocks` makes each text a block of an array. Blocks are the unit in which a checkpoint compares an array with the previous
one, and stores it.
"""

import json
from collections.abc import Iterable, Iterator, MutableMapping, Sequence

import numpy as np
from numpy.typing import NDArray

from fluvial.stream_apps.checkpoints.snapshots import BLOCK_BYTES, Blocks

CHUNK_ITEMS = 1_000


class ChunkedDict[K, V](MutableMapping[K, V]):
    """A dict that checkpoints store in chunks. Its values must be immutable, and a checkpoint loses the order of its items."""

    def __init__(self, items: Iterable[tuple[K, V]] = ()) -> None:
        self._chunk_numbers: dict[K, int] = {}
        self._chunks: list[dict[K, V]] = []
        self._chunks_with_room: list[int] = []
        self._texts: dict[int, bytes] = {}
        self.update(items)

    def __len__(self) -> int:
        return len(self._chunk_numbers)

    def __iter__(self) -> Iterator[K]:
        return iter(self._chunk_numbers)

    def __contains__(self, key: object) -> bool:
        return key in self._chunk_numbers

    def __getitem__(self, key: K) -> V:
        return self._chunks[self._chunk_numbers[key]][key]

    def __setitem__(self, key: K, value: V) -> None:
        number = self._chunk_numbers.get(key)
        if number is None:
            number = self._chunk_numbers[key] = self._reserve_room()
        self._chunks[number][key] = value
        self._texts.pop(number, None)

    def __delitem__(self, key: K) -> None:
        number = self._chunk_numbers.pop(key)
        if len(self._chunks[number]) == CHUNK_ITEMS:
            self._chunks_with_room.append(number)
        del self._chunks[number][key]
        self._texts.pop(number, None)

    def _reserve_room(self) -> int:
        if not self._chunks_with_room:
            self._chunks_with_room.append(len(self._chunks))
            self._chunks.append({})
        number = self._chunks_with_room[-1]
        if len(self._chunks[number]) + 1 == CHUNK_ITEMS:
            self._chunks_with_room.pop()
        return number

    def encode_items(self) -> list[bytes]:
        """Return a text for each chunk. Together, they are a JSON array of pairs without its brackets."""
        texts = []
        is_first = True
        for number, chunk in enumerate(self._chunks):
            if not chunk:
                texts.append(b" ")  # the following blocks keep their numbers
                continue
            if number not in self._texts:
                self._texts[number] = b"," + json.dumps([*chunk.items()])[1:-1].encode()
            texts.append(self._texts[number].removeprefix(b",") if is_first else self._texts[number])
            is_first = False
        return texts


def join_blocks(texts: Sequence[bytes]) -> NDArray[np.uint8] | Blocks:
    """Concatenate texts into one array of bytes for a checkpoint. If the array is large, each text becomes a block."""
    array = np.frombuffer(b"".join(texts), np.uint8)
    if len(array) <= BLOCK_BYTES:
        return array
    return Blocks(array, np.cumsum([0, *map(len, texts)]), shuffled=False)
