"""Normalises the hashtags of social posts, so that files, feeds and the gateway store them in the same form.

A hashtag has no number sign, no outer spaces and composed accents. Mentions are no hashtags. Networks ignore the letter case,
so a post has each hashtag once, in its first spelling.
"""

import re
from collections.abc import Iterable, Mapping
from itertools import pairwise
from unicodedata import normalize

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import spans_to_arrow
from fluvial.base.formats.columnar.columns import string_lists
from fluvial.base.formats.columnar.records import Column, StringLists

HASHTAGS = "hashtags"

# "#" and letters, digits, underscores, not only digits (Mastodon's rule, as in most networks).
_IN_TEXT = re.compile(r"(?:^|[^\w/&])#(\w*[^\W\d]\w*)")
_NUMBER_SIGN = re.compile(r"(?:^|[\s,;])[#＃]+")
# What `normalise_hashtags` may change. It is a regular expression of Arrow, which checks whole columns.
_MAY_CHANGE = r"^$|^[@\s\pZ]|[\s\pZ]$|[#＃\pM\x{1100}-\x{11FF}]"


def hashtags_in_text(text: str) -> list[str]:
    """Return the hashtags in the text of a post."""
    return normalise_hashtags(_IN_TEXT.findall(normalize("NFC", text)))


def normalise_hashtags(tags: Iterable[object]) -> list[str]:
    """Return the hashtags among the tags of one post. A text such as "#rain #wind" has several."""
    spellings: dict[str, str] = {}
    for tag in tags:
        if not isinstance(tag, str):
            continue
        text = normalize("NFC", tag).strip()
        for part in _NUMBER_SIGN.split(text) if text.startswith(("#", "＃")) else (text,):
            name = part.rstrip(",;").strip() if part != text else part
            if name and not name.startswith("@"):
                spellings.setdefault(name.lower(), name)
    return list(spellings.values())


def with_normal_hashtags(columns: Mapping[str, Column]) -> Mapping[str, Column]:
    """Return the fields of events with normalised hashtags: the same object if nothing changes."""
    lists = columns.get(HASHTAGS)
    if not isinstance(lists, StringLists) or not len(lists.items):
        return columns
    tags = spans_to_arrow(lists.items, pa.large_string())
    if not pc.any(pc.match_substring_regex(tags, _MAY_CHANGE)).as_py() and not _has_repeats(lists, tags):
        return columns
    texts = [None if tag is None else tag.decode(errors="replace") for tag in tags.cast(pa.large_binary()).to_pylist()]
    before = [texts[start:end] for start, end in pairwise(lists.offsets.tolist())]
    after = [normalise_hashtags(post) for post in before]
    return columns if after == before else {**columns, HASHTAGS: string_lists(after)}


def _has_repeats(lists: StringLists, tags: pa.Array) -> bool:
    """Whether a post has the same hashtag twice, in any letter case."""
    lengths = np.diff(lists.offsets)
    if lengths.max() < 2:
        return False
    try:
        names = pc.utf8_lower(tags[lists.offsets[0] : lists.offsets[-1]]).fill_null("").dictionary_encode()
    except pa.ArrowInvalid:  # not UTF-8, in an event that is rejected
        return True
    pairs = np.sort(np.repeat(np.arange(len(lengths)), lengths) * len(names.dictionary) + np.asarray(names.indices))
    return bool((pairs[1:] == pairs[:-1]).any())
