"""Replaces private fields by keyed pseudonyms, or removes them, before events reach Kafka.

Gateways, feeds, imports and copiers apply the same rules, which come from the settings `gateway.pseudonyms` and
`gateway.dropped_fields`. The module also reads and creates the file of pseudonym keys, and finds the stored forms of an id.
"""

import hashlib
import hmac
import logging
import os
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from fluvial.base.formats.avro.tables import TableRules
from fluvial.base.formats.columnar.arrow_columns import spans_to_arrow
from fluvial.base.formats.columnar.columns import repeat_text, spans_from_strings
from fluvial.base.formats.columnar.records import Column, DoubleLists, Doubles, Longs, Spans, StringLists
from fluvial.errors import SettingsError
from fluvial.producers.convert.accents import list_spellings
from fluvial.producers.event_topics import EventField, event_fields
from fluvial.settings import GatewaySettings
from fluvial.stream_apps.declare.topics import POSTS
from fluvial.stream_apps.plan.graph import Catalog

log = logging.getLogger(__name__)

# Stands for the digits of a key that nobody has any more.
LOST = "lost"
KEY_LINE = re.compile(rf"([a-z0-9]{{1,8}}) (?:([0-9a-f]{{64}})|{LOST})")
# A pseudonym, and the name of its key.
PSEUDONYM = re.compile(r"([a-z0-9]{1,8})\.[0-9a-f]{32}")
# Fields with ids of posts. Ids of Bluesky contain the decentralised identifier (DID) of the author.
POST_IDS = ("post_id", "reply_to")
DID_START = b"did:"
DID = re.compile(rb"did:[a-z0-9]+:")
# The end of the ``post_id`` in a deletion of all posts of an author.
ALL_POSTS = b"/*"

DELETIONS = "social.deletions"
# The texts that a deletion repeats from its post.
DELETION_FIELDS = ("post_id", "author_id", "network")


class PseudonymKeyError(SettingsError):
    """The pseudonym keys of this process are not known to be those of the deployment."""


@dataclass(frozen=True, slots=True)
class PseudonymKey:
    """A key for pseudonyms. ``name`` is part of every pseudonym, to distinguish the pseudonyms of different keys."""

    name: str
    secret: bytes

    def pseudonym(self, text: bytes) -> bytes:
        """Return ``<name>.<128 bits of HMAC-SHA-256 in hex>``.

        Equal texts have equal pseudonyms. Without the key, a pseudonym cannot be traced back to its text.
        """
        return f"{self.name}.{hmac.digest(self.secret, text, hashlib.sha256)[:16].hex()}".encode()


@dataclass(frozen=True, slots=True)
class PrivacyRules:
    """The rules for the private fields of one topic.

    ``pseudonyms`` are text fields that are replaced. ``dropped`` fields are removed; they have a default or may be
    null. ``post_ids`` that contain an author are replaced with ``id_key``. That is the key file's first key: a post must
    keep its id when keys are rotated, otherwise its duplicates and its deletion are not recognised.
    ``refusal`` says why this process has no usable key. If it is set, `apply` raises a `PseudonymKeyError` with that text.
    """

    key: PseudonymKey | None
    pseudonyms: tuple[str, ...]
    dropped: tuple[str, ...]
    post_ids: tuple[str, ...] = ()
    id_key: PseudonymKey | None = None
    refusal: str = ""

    @property
    def changes(self) -> bool:
        """Whether the rules change events."""
        return bool(self.pseudonyms or self.dropped)

    def apply(self, columns: Mapping[str, Column], fields: Sequence[EventField]) -> dict[str, Column]:
        """Return the columns without private data."""
        if self.refusal:
            raise PseudonymKeyError(self.refusal)
        out = dict(columns)
        for name in self.pseudonyms:
            assert self.key is not None
            out[name] = _replace_texts(columns[name], self.key.pseudonym)
        for name in self.post_ids:
            assert self.id_key is not None
            out[name] = _without_authors(columns[name], self.id_key)
        for f in fields:
            if f.name in self.dropped:
                out[f.name] = _cleared(columns[f.name], f)
        return out


NO_PRIVACY_RULES = PrivacyRules(None, (), ())


def privacy_rules(
    topic: str,
    fields: Sequence[EventField],
    key: PseudonymKey | None,
    pseudonyms: str,
    dropped: str,
    id_key: PseudonymKey | None = None,
) -> PrivacyRules:
    """Return the rules for one topic from the settings (``topic:field``, comma separated).

    ``id_key`` defaults to ``key``.

    Raises:
        SettingsError: a field does not exist, or it can be neither replaced nor removed.
    """
    by_name = {f.name: f for f in fields}
    hidden, gone = fields_of_topic(pseudonyms, topic), fields_of_topic(dropped, topic)
    for name in (*hidden, *gone):
        if name not in by_name:
            raise SettingsError(f"{topic}:{name}: no such field", hint=f"fields are {', '.join(by_name)}")
    for name in hidden:
        if by_name[name].kind != "text":
            raise SettingsError(f"{topic}:{name} is not a text field", hint="only text fields can have pseudonyms")
    for name in gone:
        if by_name[name].sql_default is not None and not by_name[name].nullable:
            raise SettingsError(f"{topic}:{name} is NOT NULL and cannot be dropped", hint="remove NOT NULL")
        if by_name[name].required:
            raise SettingsError(f"{topic}:{name} has no default and cannot be dropped", hint="use a pseudonym instead")
    post_ids = tuple(n for n in POST_IDS if hidden and n in by_name and n not in (*hidden, *gone))
    return PrivacyRules(key, hidden, gone, post_ids, id_key or key)


def pseudonym_keys(path: Path) -> tuple[PseudonymKey, ...]:
    """Return the keys of a file, one per line: ``<name> <64 hex digits>``. The last one is in use.

    A missing file is created. To rotate keys, append a line: new events get new pseudonyms. Keep the earlier lines, to
    identify earlier pseudonyms.

    Raises:
        SettingsError: the file cannot be created or read, or other users can read it.
    """
    return tuple(key for key in read_key_lines(path) if key.secret)


def read_key_lines(path: Path) -> tuple[PseudonymKey, ...]:
    """Return all pseudonym keys, including the ones that are declared lost. These have an empty secret."""
    if not path.exists():
        try:
            _create_key_file(path)
        except OSError as error:
            raise SettingsError(
                f"cannot create the pseudonym keys in {path}: {error.strerror}",
                hint="use the file of your gateways. If there is none, create it with mode 600 and one line: "
                "a name, a space, and the output of `openssl rand -hex 32`",
            ) from None
    status = path.stat()
    # Kubernetes mounts Secrets as files of root that the service's group can read.
    if status.st_mode & (0o037 if status.st_uid == 0 else 0o077):
        raise SettingsError(f"{path} can be read by others", hint=f"chmod 600 {path}")
    lines = [KEY_LINE.fullmatch(line.strip()) for line in path.read_text().splitlines() if line.strip()]
    keys = tuple(PseudonymKey(m[1], bytes.fromhex(m[2] or "")) for m in lines if m is not None)
    if not keys or len(keys) < len(lines) or not keys[-1].secret:
        raise SettingsError(f"{path}: a line is not a key", hint="each line needs a name, a space and 64 hex digits")
    return keys


def dry_run_keys(path: Path) -> tuple[PseudonymKey, ...]:
    """Return the keys of a file. If it does not exist, return a temporary key and do not create the file."""
    return pseudonym_keys(path) if path.exists() else (PseudonymKey("a", secrets.token_bytes(32)),)


def _create_key_file(path: Path) -> None:
    """Create a file with one new key, atomically: gateways that start in the same directory must share the key.

    Its name is random, so that pseudonyms show which key has made them.
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        with open(os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "w") as file:
            name = secrets.token_hex(3)
            file.write(f"{name} {secrets.token_hex(32)}\n")
            file.flush()
            os.fsync(file.fileno())
        with suppress(FileExistsError):
            os.link(temporary, path)
            log.warning(
                "created %s with the new pseudonym key %s: back it up, and copy it to all other gateways, feeds and imports",
                path, name,
            )  # fmt: skip
    finally:
        temporary.unlink(missing_ok=True)


def fields_of_topic(setting: str, topic: str) -> tuple[str, ...]:
    """Return the fields of one topic in a setting of the form ``topic:field,topic:field``.

    A field that is private in posts is so in their deletions too, which would otherwise reveal it, and match no post.
    """
    pairs = [p.strip().rpartition(":") for p in setting.split(",") if p.strip()]
    for place, _, name in pairs:
        if not place or not name:
            raise SettingsError(f"{setting!r}: not topic:field", hint="e.g. social.posts:author_id")
    names = [name for place, _, name in pairs if place == topic]
    if topic.endswith(DELETIONS):
        posts = topic.removesuffix(DELETIONS) + POSTS.name
        names += [name for place, _, name in pairs if place == posts and name in DELETION_FIELDS and name not in names]
    return tuple(names)


def _replace_texts(column: Column, change: Callable[[bytes], bytes]) -> Spans:
    """Return texts after ``change``, which is called once for each different text."""
    assert isinstance(column, Spans)
    found = spans_to_arrow(column, pa.large_binary()).dictionary_encode()
    changed = spans_from_strings([*(change(text) for text in found.dictionary.to_pylist()), None])
    return changed.take(np.asarray(found.indices.fill_null(len(changed) - 1)).astype(np.int64))


def _without_authors(column: Column, key: PseudonymKey) -> Column:
    """Return ids of posts. Ids that contain an author are replaced."""
    assert isinstance(column, Spans)
    if DID_START not in column.buffer.tobytes():
        return column

    def hidden(post_id: bytes) -> bytes:
        if DID.search(post_id) is None:
            return post_id
        end = ALL_POSTS if post_id.endswith(ALL_POSTS) else b""
        return key.pseudonym(post_id.removesuffix(end)) + end

    return _replace_texts(column, hidden)


def _cleared(column: Column, field: EventField) -> Column:
    """Return a column of the same length that has only the field's default, nulls or empty lists."""
    n = len(column)
    none = np.zeros(n, np.bool_)
    if isinstance(column, Spans):
        return repeat_text(None if field.default is None else str(field.default), n)
    if isinstance(column, Doubles):
        return Doubles(np.full(n, field.default or 0.0), none if field.default is None else ~none)
    if isinstance(column, Longs):
        return Longs(np.full(n, field.default or 0, np.int64), none if field.default is None else ~none)
    offsets = np.zeros(n + 1, np.int64)
    if isinstance(column, StringLists):
        return StringLists(offsets, spans_from_strings([]))
    return DoubleLists(offsets, np.zeros(0))


def check_private_fields(gateway: GatewaySettings, catalog: Catalog, undeclared: str = "") -> None:
    """Check the topics of private fields: with a misspelt name, personal data would be stored in clear.

    ``undeclared`` names one more topic that is valid although no declaration has it.

    Raises:
        SettingsError: a name is not an event topic.
    """
    # The default names a shipped topic, which a deployment may not have.
    known = {*catalog.event_topics, *map(catalog.kafka.topic, (DELETIONS, POSTS.name))}
    for setting, value in (("pseudonyms", gateway.pseudonyms), ("dropped_fields", gateway.dropped_fields)):
        for topic in (place.strip().rpartition(":")[0] for place in value.split(",")):
            if topic and topic not in known and topic != undeclared:
                raise SettingsError(
                    f"gateway.{setting}: there is no event topic {topic!r}",
                    hint=f"event topics: {', '.join(sorted(known))}",
                )


def topic_privacy_rules(
    gateway: GatewaySettings,
    topic: str,
    schema: Mapping[str, Any],
    pseudonyms: str,
    read_keys: Callable[[Path], Sequence[PseudonymKey]] = pseudonym_keys,
    *,
    key: PseudonymKey | None = None,
    refusal: str = "",
) -> PrivacyRules:
    """Return the privacy rules of a topic. ``refusal`` says why no pseudonyms can be applied.

    ``pseudonyms`` has the form of `gateway.pseudonyms`; ``key`` replaces the current pseudonym key. Keys are only read
    if they are needed. By default their file is created if it is missing.

    Raises:
        SettingsError: a private field does not exist, or the file of pseudonym keys is not private.
    """
    fields = event_fields(schema)
    privacy = privacy_rules(topic, fields, None, pseudonyms, gateway.dropped_fields)
    table = TableRules.of(schema)
    for check in table.checks if table else ():
        if names := [name for name in check.columns if name in (*privacy.pseudonyms, *privacy.dropped)]:
            raise SettingsError(
                f"{topic}:{names[0]} is private, so workers would apply {check} to its replacement",
                hint="remove the CHECK",
            )
    if not privacy.pseudonyms:
        return privacy
    if refusal:
        return replace(privacy, refusal=refusal)
    keys = read_keys(gateway.pseudonym_keys)
    return privacy_rules(topic, fields, key or keys[-1], pseudonyms, gateway.dropped_fields, id_key=keys[0])


def has_pseudonyms(gateway: GatewaySettings, field: str) -> bool:
    """Whether a field of any topic is replaced by pseudonyms."""
    return any(place.strip().rpartition(":")[2] == field for place in gateway.pseudonyms.split(","))


def stored_ids(gateway: GatewaySettings, field: str, *values: str) -> tuple[str, ...]:
    """Return the spellings of some ids and, if `gateway.pseudonyms` contains their field, their pseudonyms.

    An id can be stored with composed and with decomposed accents, and nobody can see the difference.

    Raises:
        SettingsError: the file of pseudonym keys does not exist, or is not private.
    """
    spellings = tuple(spelling for value in values for spelling in list_spellings(value))
    if not has_pseudonyms(gateway, field):
        return spellings
    if not gateway.pseudonym_keys.exists():
        raise SettingsError(
            f"{gateway.pseudonym_keys} does not exist, so the pseudonyms of {field} are unknown",
            hint="set gateway.pseudonym_keys to the file of the gateways, feeds and imports",
        )
    keys = pseudonym_keys(gateway.pseudonym_keys)
    return (*spellings, *(key.pseudonym(spelling.encode()).decode() for key in keys for spelling in spellings))
