"""No personal data in Kafka: pseudonyms that require the key, and dropped fields."""

import io
import stat
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import fastavro
import pytest

from fluvial import Declaration
from fluvial.base.formats.avro.schema import load_schema
from fluvial.base.transport.registry import Registry
from fluvial.errors import SettingsError
from fluvial.producers.convert.privacy import PseudonymKey, check_private_fields, privacy_rules, pseudonym_keys
from fluvial.producers.event_topics import event_fields
from fluvial.producers.gateway.validation import ValidatedBatch, event_validators, frame_events
from fluvial.services.feed import feed_validators
from fluvial.settings import GatewaySettings, RegistrySettings, load_settings
from fluvial.stream_apps.plan.graph import Catalog
from support.built_in_topics import SQL, built_in_catalog
from support.fake_registry import fake_registry
from support.gateway_ingest import NOW_MS, POSTS, event_validator

SCHEMA = load_schema("fluvial.social.SocialPost")
PARSED = fastavro.parse_schema(SCHEMA)
FIELDS = event_fields(SCHEMA)
KEY = PseudonymKey("a", b"k" * 32)
POST = {
    "post_id": "1", "author_id": "alice", "network": "n", "event_time": NOW_MS, "text": "hello", "language": "en",
    "hashtags": ["x"], "reply_to": None,
}  # fmt: skip


def decoded(checked: ValidatedBatch, i: int) -> dict[str, Any]:
    value = checked.values.bytes_at(i)
    assert value is not None
    event = fastavro.schemaless_reader(io.BytesIO(value[5:]), PARSED, None)
    assert isinstance(event, dict)
    return event


def avro(post: dict[str, Any]) -> bytes:
    out = io.BytesIO()
    fastavro.schemaless_writer(out, PARSED, post)
    return out.getvalue()


def test_authors_become_pseudonyms_in_keys_and_values() -> None:
    validator = event_validator(
        POSTS, privacy_rules(POSTS, FIELDS, KEY, "social.posts:author_id,iot.readings:site", "")
    )
    posts = [POST, {**POST, "author_id": "bob"}, POST]
    for checked in (
        validator.from_objects(posts, NOW_MS),
        validator.from_framed(frame_events(1, [avro(p) for p in posts]), NOW_MS),
    ):
        authors = [decoded(checked, i)["author_id"] for i in range(3)]
        assert authors[0] == authors[2] == KEY.pseudonym(b"alice").decode() != authors[1]
        assert [checked.keys.bytes_at(i) for i in range(3)] == [a.encode() for a in authors]
        for i in range(3):
            value = checked.values.bytes_at(i)
            assert value is not None
            assert b"alice" not in value
        assert decoded(checked, 0)["text"] == "hello"


def test_dropped_fields_are_removed() -> None:
    validator = event_validator(
        POSTS, privacy_rules(POSTS, FIELDS, None, "", "social.posts:language,social.posts:hashtags")
    )
    event = decoded(validator.from_objects([POST], NOW_MS), 0)
    assert (event["language"], event["hashtags"], event["author_id"]) == (None, [], "alice")


def test_key_prefix_is_checked_before_pseudonyms_are_applied() -> None:
    validator = event_validator(POSTS, privacy_rules(POSTS, FIELDS, KEY, "social.posts:author_id", ""))
    checked = validator.from_objects([POST, {**POST, "author_id": "bob"}], NOW_MS, prefix="ali")
    assert [r.index for r in checked.rejected] == [1]
    assert "bob" not in checked.rejected[0].reason


def test_key_file_is_created_once_with_private_mode_and_rotates(tmp_path: Path) -> None:
    path = tmp_path / "pseudonyms.keys"
    (first,) = pseudonym_keys(path)
    assert pseudonym_keys(path) == (first,)
    assert [f.name for f in tmp_path.iterdir()] == [path.name]
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    with path.open("a") as file:
        file.write("b " + "0f" * 32 + "\n")
    earlier, second = pseudonym_keys(path)
    assert (earlier, second.name) == (first, "b")
    assert second.pseudonym(b"alice") != first.pseudonym(b"alice")
    path.chmod(0o644)
    with pytest.raises(SettingsError, match="read by others"):
        pseudonym_keys(path)
    path.chmod(0o640)
    if path.stat().st_uid == 0:  # like a file of a Kubernetes Secret
        assert pseudonym_keys(path) == (earlier, second)
    path.chmod(0o600)
    path.write_text("not a key\n")
    with pytest.raises(SettingsError, match="is not a key"):
        pseudonym_keys(path)


def test_gateways_that_start_together_share_one_key(tmp_path: Path) -> None:
    with ThreadPoolExecutor(8) as pool:
        assert len(set(pool.map(pseudonym_keys, [tmp_path / "keys"] * 8))) == 1


@pytest.mark.parametrize(
    ("pseudonyms", "dropped", "message"),
    [("social.posts:nobody", "", "no such field"), ("social.posts:event_time", "", "not a text"),
     ("author_id", "", "not topic:field"), ("", "social.posts:text", "no default")],
)  # fmt: skip
def test_invalid_privacy_settings_are_rejected_at_startup(pseudonyms: str, dropped: str, message: str) -> None:
    with pytest.raises(SettingsError, match=message):
        privacy_rules(POSTS, FIELDS, KEY, pseudonyms, dropped)


@pytest.mark.parametrize("slip", ["social.post:author_id", "social.posts :author_id"])
@pytest.mark.parametrize("setting", ["pseudonyms", "dropped_fields"])
def test_misspelt_topic_is_rejected(setting: str, slip: str) -> None:
    catalog = built_in_catalog()
    check_private_fields(GatewaySettings(dropped_fields="iot.readings:site, social.deletions:network"), catalog)
    with pytest.raises(SettingsError, match="no event topic"):
        check_private_fields(GatewaySettings(**{setting: f"iot.readings:unit, {slip}"}), catalog)


def test_authors_are_hidden_in_topics_with_a_prefix(tmp_path: Path) -> None:
    flags = {"kafka.topic_prefix": "team-a.", "gateway.pseudonym_keys": str(tmp_path / "keys")}
    settings = load_settings(flags, environ={}, cluster_file=tmp_path / "none")
    catalog = Catalog([Declaration.from_sql(SQL)], settings.kafka)
    with fake_registry() as server, Registry(RegistrySettings(url=server.url)) as registry:
        for topic in catalog.topics:
            if topic.role == "events":
                registry.register(topic.subject, dict(topic.schema))
        validators = event_validators(settings, catalog, registry)
        posts, (deletions,) = feed_validators(settings, catalog, registry)
    assert {name: v.topic for name, v in validators.items()} == {
        "iot.readings": "team-a.iot.readings", "social.posts": "team-a.social.posts",
        "social.deletions": "team-a.social.deletions",
    }  # fmt: skip
    assert validators["social.posts"].has_private_fields
    assert validators["social.deletions"].has_private_fields
    assert [(v.topic, v.has_private_fields) for v in (posts, deletions)] == [
        ("team-a.social.posts", True), ("team-a.social.deletions", True),
    ]  # fmt: skip


def test_key_file_that_cannot_be_created_is_explained(tmp_path):
    with pytest.raises(SettingsError, match=r"cannot create the pseudonym keys in .*missing"):
        pseudonym_keys(tmp_path / "missing" / "keys")
