"""Texts, labels and identities of events other than readings."""

import json
from pathlib import Path

import pytest

from fluvial.producers.files import event_notes
from support.import_command import T0, T1, ImportCommand

POST = {"post_id": "1", "author_id": "ana", "network": "x", "event_time": T0, "text": "wet"}


@pytest.fixture
def posts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ImportCommand:
    monkeypatch.chdir(tmp_path)
    return ImportCommand("social.posts")


def write_posts(*changes: dict[str, object]) -> None:
    Path("f.json").write_text("\n".join(json.dumps(POST | change) for change in changes))


def test_text_may_be_missing_but_no_label(posts: ImportCommand) -> None:
    write_posts({"text": None}, {"post_id": None}, {"network": None})
    Path("f.csv").write_text(f"{','.join(POST)}\n2,bo,x,{T1},\n")
    assert [event["text"] for event in posts.events("f.json", "f.csv")] == ["", ""]
    assert "post_id: missing" in posts.output
    assert "network: missing" in posts.output


def test_labels_lose_outer_spaces_and_texts_keep_them(posts: ImportCommand) -> None:
    write_posts({"network": " mastodon\t", "post_id": " 1 ", "text": " wet "}, {"post_id": 2})
    event = posts.events("f.json")[0]
    assert (event["network"], event["post_id"], event["text"]) == ("mastodon", "1", " wet ")
    assert "Note" not in posts.output


@pytest.mark.parametrize(
    ("change", "note"),
    [
        ({"text": "dry"}, "different events have the same author_id and post_id"),
        ({}, "equal events have the same author_id and post_id"),
    ],
)
def test_events_that_share_an_identity_are_reported(posts: ImportCommand, change: dict[str, object], note: str) -> None:
    write_posts({}, {"post_id": "2"}, change)
    posts.events("f.json")
    assert f"f.json, lines 1 and 3: {note}" in posts.output
    assert posts.output.count("Note") == 1


@pytest.mark.parametrize("ids", [1, 100])
def test_shared_identities_are_found_with_little_memory(
    posts: ImportCommand, monkeypatch: pytest.MonkeyPatch, ids: int
) -> None:
    monkeypatch.setattr(event_notes, "MAX_EVENTS", 50)
    write_posts(*({"post_id": i % ids, "text": str(i)} for i in range(200)))
    posts.events("f.json")
    assert "different events have the same" in posts.output


@pytest.mark.parametrize(
    ("word", "encoding"),
    [("München", "latin-1"), ("it’s", "cp1252"), ("дождь", "latin-1"), ("雨😀", "latin-1"), ("città", "cp1252")],
)
def test_text_that_was_encoded_twice_is_reported_and_repaired(posts: ImportCommand, word: str, encoding: str) -> None:
    damaged = word.encode().decode(encoding)
    write_posts({"post_id": "0", "text": "groß“"}, {"text": f"é {damaged}", "hashtags": [damaged]})
    posts.events("f.json")
    assert f"as {word!r}, add --repair-text" in posts.output
    events = posts.events("f.json", "--repair-text")
    assert [(event["text"], event["hashtags"]) for event in events] == [("groß“", []), (f"é {word}", [word])]
    assert "Note" not in posts.output
