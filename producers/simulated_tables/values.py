"""Makes up values that suit the name and the type of a column, in the form in which the gateway takes them as JSON.

Simulations of declared tables use this. A column's `Domain` has its name and the texts that views compare it with. The range of a
measure is guessed from its name, and the text of a label comes from a short list.
"""

import base64
import math
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from decimal import Decimal
from functools import cache
from random import Random
from typing import Any
from uuid import NAMESPACE_OID, uuid5

from fluvial.base.formats.avro.sql_types import TIMESTAMPS, SqlType
from fluvial.producers.inference.vocabulary import (
    BIRTH_WORDS,
    CUMULATIVE_WORDS,
    LATER_WORDS,
    MONEY_AMOUNT_WORDS,
    PRICE_WORDS,
    QUANTITY_WORDS,
    find_subject,
    list_words,
)
from fluvial.producers.simulated_tables.domains import Domain

TIME_TYPES = (*TIMESTAMPS, "DATE", "TIME")
# Begins every text that is a key, so that simulated rows are recognized, and replace no real ones.
KEY_PREFIX = "sim-"
LABELS_PER_COLUMN = 4
# A measure has a wave that is quick enough to watch, and one for the day.
_WAVE_SECONDS = (300, 86_400)
# Counters such as odometers grow by one in each hour since 2020.
_COUNTER_START_SECONDS = 1_577_836_800


@dataclass(frozen=True, slots=True)
class _Measure:
    """The usual range of the numbers in columns with one of some words. ``noise`` is a share of that range."""

    words: frozenset[str]
    low: float
    high: float
    noise: float = 0.02
    digits: int = 2


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_MEASURES = (
    _Measure(_words("lat latitude"), 52.4, 52.6, noise=0.001, digits=5),
    _Measure(_words("lon lng longitude"), 13.2, 13.6, noise=0.001, digits=5),
    _Measure(_words("ratio share fraction probability discount"), 0, 1),
    _Measure(_words("percent percentage pct humidity moisture battery cpu"), 20, 95),
    _Measure(_words("fahrenheit"), 55, 85),
    _Measure(_words("celsius temperature temp"), 12, 30),
    _Measure(_words("pressure hpa"), 990, 1_035),
    _Measure(_words("voltage volts"), 225, 235),
    _Measure(_words("co2 ppm"), 400, 1_400),
    _Measure(_words("rssi dbm"), -110, -50),
    _Measure(_words("direction heading bearing"), 0, 359),
    _Measure(_words("power kw kwh current energy"), 0.5, 12),
    _Measure(_words("latency ms millis duration"), 20, 500, noise=0.15),
    _Measure(_words("bytes size"), 200, 50_000, noise=0.15),
    _Measure(_words("rating stars"), 1, 5, noise=0.2),
    _Measure(_words("age"), 18, 80, noise=0),
    _Measure(QUANTITY_WORDS | _words("count pieces items units"), 1, 10, noise=0.2),
    _Measure(PRICE_WORDS | MONEY_AMOUNT_WORDS | _words("cost balance"), 2, 200, noise=0.2),
)
_ANY_MEASURE = _Measure(frozenset(), 0, 100, noise=0.05)

_LABELS = {
    "country": ("DE", "US", "JP", "BR"),
    "city": ("Berlin", "Lagos", "Osaka", "Lima"),
    "region": ("north", "east", "south", "west"),
    "currency": ("EUR", "USD", "JPY", "GBP"),
    "language": ("en", "de", "ja", "pt"),
    "metric": ("temperature", "humidity", "pressure"),
    "level": ("info", "warning", "error"),
    "status": ("new", "active", "done"),
    "state": ("running", "idle", "stopped"),
    "email": tuple(f"user-{number}@example.org" for number in range(1, 10)),
    "url": tuple(f"https://example.org/page-{number}" for number in range(1, 10)),
    "ip": tuple(f"192.0.2.{number}" for number in range(1, 10)),
}


@dataclass(frozen=True, slots=True)
class Moment:
    """What the values of one event depend on. ``source`` names the device or row that it is about."""

    time: datetime
    source: str
    random: Random


def make_id(domain: Domain, sql_type: SqlType, number: int) -> Any:
    """Return a key or a serial number. Equal numbers give equal values in all tables."""
    if sql_type.labels:
        return sql_type.labels[number % len(sql_type.labels)]
    if sql_type.name == "BOOLEAN":
        return number % 2 == 0
    if sql_type.name == "UUID":
        return str(uuid5(NAMESPACE_OID, f"{domain.name} {number}"))
    if is_number(sql_type):
        return fit_number(domain.ids[number % len(domain.ids)], sql_type)
    if domain.allowed_texts:
        return domain.allowed_texts[number % len(domain.allowed_texts)]
    text = f"{KEY_PREFIX}{find_subject(domain.name) or 'key'}-{number + 1}"
    return base64.b64encode(text.encode()).decode() if sql_type.name == "BLOB" else text


def make_value(domain: Domain, sql_type: SqlType, moment: Moment) -> Any:
    """Return a value for a column that is no key."""
    random = moment.random
    if sql_type.members:
        return _make_nested(domain, sql_type, moment)
    if sql_type.name in TIME_TYPES:
        return format_time(_choose_time(domain.name, moment), sql_type)
    if is_number(sql_type):
        return fit_number(_measure(domain.name, moment), sql_type)
    match sql_type.name:
        case "BOOLEAN":
            return random.random() < 0.5
        case "INTERVAL":
            return f"{random.randint(1, 90)} minutes"
        case "JSON":
            return {"simulated": True, "value": random.randint(0, 100)}
        case "UUID" | "BLOB":
            return make_id(domain, sql_type, random.randrange(1_000_000))
    return random.choice(sql_type.labels or _list_labels(domain))


def is_number(sql_type: SqlType) -> bool:
    """Return whether a type has integers, decimals or floats."""
    return sql_type.is_decimal or (sql_type.carrier in ("int", "long", "float", "double") and not sql_type.logical)


def fit_number(number: float, sql_type: SqlType) -> float | str:
    """Return the nearest value of a numeric type. A decimal is a text, which keeps its digits."""
    if sql_type.bounds is None:
        return number
    least, greatest = sql_type.bounds
    stored: int = min(max(round(Decimal(str(number)) * 10**sql_type.scale), least), greatest)
    return f"{Decimal(f'{stored}e-{sql_type.scale}'):f}" if sql_type.scale else stored


def format_time(time: datetime, sql_type: SqlType) -> str:
    """Return a time in UTC as a value of one of the `TIME_TYPES`."""
    if sql_type.name == "DATE":
        return time.date().isoformat()
    if sql_type.name == "TIME":
        return time.time().isoformat("seconds")
    return time.isoformat().replace("+00:00", "Z")


def compute_level(name: str, moment: Moment) -> float:
    """Return where a measure is in its range, from 0 to 1. Each source has a mean of its own, around which it drifts."""
    traits = Random(f"{name} {moment.source}")  # noqa: S311 — simulated values
    seconds = moment.time.timestamp()
    waves = sum(math.sin(math.tau * (seconds / period + traits.random())) for period in _WAVE_SECONDS)
    level = traits.uniform(0.25, 0.75) + 0.1 * waves + moment.random.gauss(0, _find_measure(name).noise)
    return min(max(level, 0.0), 1.0)


def _measure(name: str, moment: Moment) -> float:
    if not CUMULATIVE_WORDS.isdisjoint(list_words(name)):
        return round((moment.time.timestamp() - _COUNTER_START_SECONDS) / 3_600, 3)
    measure = _find_measure(name)
    return round(measure.low + (measure.high - measure.low) * compute_level(name, moment), measure.digits)


@cache
def _find_measure(name: str) -> _Measure:
    words = list_words(name)
    return next((measure for measure in _MEASURES if not measure.words.isdisjoint(words)), _ANY_MEASURE)


def _choose_time(name: str, moment: Moment) -> datetime:
    words = list_words(name)
    if not BIRTH_WORDS.isdisjoint(words):
        age_years = Random(moment.source).uniform(18, 80)  # noqa: S311 — simulated values
        return moment.time - timedelta(days=round(365 * age_years))
    if not LATER_WORDS.isdisjoint(words):
        return moment.time + timedelta(minutes=moment.random.randint(1, 45))
    return moment.time


@cache
def _list_labels(domain: Domain) -> tuple[str, ...]:
    if domain.allowed_texts:
        return domain.allowed_texts
    subject = find_subject(domain.name) or "label"
    numbered = tuple(f"{subject}-{number + 1}" for number in range(LABELS_PER_COLUMN))
    usual = _LABELS.get(subject, numbered)
    # At least one label is not among those that the views look for.
    return (*domain.texts, *usual[: max(len(usual) - len(domain.texts), 1)])


def _make_nested(domain: Domain, sql_type: SqlType, moment: Moment) -> Any:
    if sql_type.carrier == "record":
        return {name: make_value(Domain(name), member_type, moment) for name, member_type in sql_type.members}
    # Several items on each of many levels would exceed the size of a record.
    count = moment.random.randint(1, 3) if sql_type.collection_nesting == 1 else 1
    item_domain = replace(domain, name=domain.name.removesuffix("s"))
    items = [make_value(item_domain, sql_type.item, moment) for _ in range(count)]
    return items if sql_type.carrier == "array" else {f"key-{number + 1}": item for number, item in enumerate(items)}
