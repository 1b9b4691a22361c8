"""Which differences between a copy and its source are errors."""

from collections.abc import Sequence

import numpy as np
import pytest

from fluvial.base.formats.avro.schema import frame
from fluvial.base.formats.columnar.columns import spans_from_strings
from fluvial.base.transport.messages import PlainRecord, columns_of
from fluvial.operations.audit.copy_comparison import CopyDifference, CopyOutcome, Deletions, open_comparison
from fluvial.producers.external.conversion import EncodedEvents

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000


def compare(
    variants: Sequence[str], copy: str, deletions: Deletions | None = None, position: int = 100, erased: str = ""
) -> CopyOutcome:
    """Each letter is an event, and "-" an offset without one. "a" and "A" have one key. An event is copied each hour."""
    converted = []
    for source in variants:
        letters = source.replace("-", "")
        offsets = np.flatnonzero([letter != "-" for letter in source])
        values = spans_from_strings([frame(0) + letter.encode() for letter in letters])
        converted.append(EncodedEvents(offsets, 0 * offsets, spans_from_strings(list(letters.lower())), values))
    records = [
        PlainRecord(offset, offset * HOUR_MS, letter.lower().encode(), frame(7) + letter.encode())
        for offset, letter in enumerate(copy)
    ]
    is_erased = np.array([letter in erased for letter in copy])
    with open_comparison() as comparison:
        comparison.add_converted(0, converted, position)
        comparison.add_copied(columns_of("copy", 1, records, len(copy)), np.zeros(len(copy), np.int64), is_erased)
        return comparison.compare(deletions or Deletions())


def test_events_are_compared_as_multisets() -> None:
    different = CopyDifference("different", 0, 1, 4, 4)
    missing = CopyDifference("missing", 0, 2, 2, 6)
    repeated = CopyDifference("repeated", 1, 1, 5, 5)
    assert compare(["aabbcde"], "dabaCdx") == CopyOutcome(4, 0, 1, (different, missing, repeated))


def test_records_after_the_position_may_be_copied_or_not() -> None:
    assert compare(["aab"], "aa", position=1) == CopyOutcome(2)


def test_erased_events_may_follow_from_the_source_or_not() -> None:
    assert compare(["ab-"], "abc", erased="bc") == CopyOutcome(1)


def test_a_loss_is_found_after_what_retention_has_deleted_from_the_copy() -> None:
    missing = CopyDifference("missing", 0, 1, 5, 5)
    assert compare(["abcdefg"], "bdeg", Deletions(copy_until_ms=0)) == CopyOutcome(4, 2, 0, (missing,))


def test_a_repetition_is_found_after_what_the_source_has_lost() -> None:
    repeated = CopyDifference("repeated", 1, 1, 5, 5)
    assert compare(["--bcd"], "abbcdd", Deletions(source_before={0: 2})) == CopyOutcome(3, 0, 2, (repeated,))


def test_equal_versions_of_a_compacted_key_are_no_repetition() -> None:
    assert compare(["--a"], "aaa", Deletions(source_before={0: 2})) == CopyOutcome(1, 0, 2)


def test_a_record_may_be_converted_by_any_declaration_but_not_by_none() -> None:
    missing = CopyDifference("missing", 0, 1, 3, 3)
    assert compare(["ABCDe", "ab-de"], "aBe") == CopyOutcome(3, differences=(missing,))
