"""Tells from the name of a column what its values may be. A name is only evidence, and the values decide.

Imports and `fluvial infer` use these patterns, which cover several languages, to recognise times, sensors, ids and measures. The
module also derives valid field names from the names of columns.
"""

import re
import unicodedata
from collections.abc import Sequence
from itertools import chain, count


def _pattern(text: str) -> re.Pattern[str]:
    return re.compile(text, re.IGNORECASE)


def words_of(name: str) -> str:
    """Return the last part of a path as words in lower case: "device id" for ``meta.deviceId`` and ``device.id``."""
    parts = [name] if " " in name else [part for part in name.split(".") if not part.isdecimal()] or [name]
    last = " ".join(parts[-2:]) if parts[-1].strip("_") in ("id", "name") else parts[-1]
    return " ".join(re.sub(r"(?<=[a-z])(?=[A-Z])|[_@-]", " ", last).lower().split())


# These patterns are searched in the unchanged name.
TIME_NAME = _pattern(
    r"time|date|datum|fecha|zeit|stamp|epoch|giorno|tijd|horodat|时间|日期|日時|時刻|시간|일시|дата|время"
    r"|(?<![a-z])(ts|dt|day|tag|jour|utc)(?![a-z])|_at$|last_changed"
)
CLOCK_NAME = _pattern(r"time|zeit|hour|stunde|heure|hora|\bora\b|tijd")
QUANTITY_NAME = _pattern(
    r"temp|humid|feucht|pressure|druck|volt|power|leistung|energ|speed|moisture|battery|温度|湿度"
    r"|(?<![a-z])(hum|rh|co2|voc|pm ?(10|2.?5)|current|flow|rain|wind)(?![a-z])"
)
_SENSOR_NAMES = (
    _pattern("sensor|capteur|probe|sonde|fühler|logger|传感器"),
    _pattern(r"devi?c?e?|gerät|appareil|dispositiv|zähl|(?<![a-z])meter(?![a-z])|imei|serial|设备"),
    _pattern("station|estaci|stazione|messstelle|站"),
    _pattern("host|node|entity|mac|eui"),
    _pattern("room|site|location|raum|standort|lieu"),
)

# These patterns must match the whole result of `words_of`, as in `has_name`.
LINE_NUMBER = _pattern(
    r"#|id|(entry|record|row|line|message|event|reading) (id|nr\.?|no\.?|num(ber)?)|record|index"
    r"|row|nr\.?|no\.?|table|unnamed: \d+"
)
NUMBERED_SENSOR = _pattern(
    r"(.* )?(id|nr\.?|no\.?|num(ber)?|sensor|device|stations?|node|host|mac|imei|eui|serial|meter|logger)"
)
CODE = _pattern(r"(.* )?(id|code|nr\.?|no\.?|num|version|year|month)")
PLACE = _pattern(
    r"(state|county|country|region|district|city|building|floor|room|site|station|network|plant|line|zone|area|host|node"
    r"|device|sensor|probe|channel|location|machine|rack)( (id|code|name|nr\.?|no\.?|num(ber)?))?"
)
# What tells devices with the same id apart, or the inputs of one device.
ADDRESS = _pattern(
    r"(.* )?(channel|chan|ch|kanal|canal|port|slot|address|addr|slave|endpoint|instance|phase|axis|circuit|model)"
    r"( (id|name|index|nr\.?|no\.?|num(ber)?))?"
)
COORDINATE = _pattern(r"(.* )?(lat|latitude|lon|long|lng|longitude|elevation|altitude|easting|northing)( ?\(.*\))?")
ATTRIBUTE = _pattern(
    r"(.* )?(type|kind|status|state|model|version|firmware|quality|qualifier|flags?|notes?|comments?|remarks?|errors?|mode)"
)
METRIC = _pattern(
    r"(metric|field|variable|param(eter)?|quantity|measure(ment)?|series|channel|pollutant|messgr(ö|oe)(ß|ss)e)( (name|type))?"
    r"|(metric|variable|parameter) id|(sensor|reading|value|data) (type|kind)"
)
UNIT = _pattern(r"(units?|einheit|unité|unidad|unità|uom)( of measure(ment)?| name)?")
VALUE = _pattern(
    r"(value|val|state|reading|wert|messwert|valeur|valor|valore|result|(sample |raw )?measurement|concentration)"
)
HOUR = _pattern(r"(hour|hours|hr|hh|stunde|heure|hora|ora|uur|時)( (ending|of day|utc|local))?")
ZONE = _pattern(r"(.* )?(tz|time ?zone|zone|zeitzone|offset)( (cd|code|name|id|abbreviation|seconds|minutes))?")
# Times of something else than the measurement.
OTHER_TIME = _pattern(
    r"(.* )?(created|updated|modified|received|inserted|ingested|ingest|uploaded|exported|generated|installed|install|sent"
    r"|last change|end|stop|until|bis|expires)( .*)?"
)

_LABELS = (CODE, PLACE, ADDRESS, ATTRIBUTE, HOUR, ZONE, OTHER_TIME, _pattern("time|day|week|weekday|minute|quarter"))

# These sets are compared with each word of a name, as in `has_word`.
VERSION_WORDS = frozenset({"version", "ver", "firmware", "fw", "release", "revision", "build"})
MONEY_WORDS = frozenset({"amount", "price", "total", "cost", "fee", "balance", "revenue", "betrag", "preis", "umsatz"})
# What can be added up, unlike a price or a temperature.
AMOUNT_WORDS = MONEY_WORDS - {"price", "preis", "balance"} | {"quantity", "qty", "cents", "menge"}
DURATION_WORDS = frozenset({"duration", "elapsed", "lap", "pace", "length", "runtime", "dauer"})
_CODE_WORDS = VERSION_WORDS | {"id", "uuid", "key", "code", "sku", "zip", "ip", "phone", "eui", "imei", "ean", "isbn"}
_WORDS_THAT_END_WITH_ID = ("acid", "aid", "bid", "covid", "fluid", "grid", "humid", "lipid", "liquid", "solid", "valid")
_POSITION_WORDS = frozenset(
    {"lat", "latitude", "lon", "long", "lng", "longitude", "easting", "northing"}
    | {"timestamp", "ts", "date", "seq", "sequence"}
)
_TIME_WORDS = frozenset({"time", "timestamp", "ts", "at", "date", "datetime", "created", "updated", "ms"})


def has_word(name: str, words: frozenset[str]) -> bool:
    """Whether a name contains one of some words."""
    return not words.isdisjoint(split_words(name))


def is_time_name(name: str) -> bool:
    """Whether a name says that its numbers may be times."""
    return has_word(name, _TIME_WORDS) or TIME_NAME.search(name) is not None


def is_code_name(name: str) -> bool:
    """Whether a name says that its values are neither times nor measures, whatever they look like."""
    words = [word for word in split_words(name) if not word.isdecimal()]
    if not words or has_word(name, _TIME_WORDS):
        return False
    # Alone, NO is a gas.
    is_numbered = len(words) > 1 and words[-1] in ("no", "nr") and not name[-1].isdecimal()
    return is_numbered or words[-1] in _CODE_WORDS or words[0] in ("id", "code", "version")


def is_measure_name(name: str) -> bool:
    """Whether a name says that its values are measured or counted."""
    return has_word(name, MONEY_WORDS | AMOUNT_WORDS) or has_name(name, VALUE) or QUANTITY_NAME.search(name) is not None


def is_id_name(path: str) -> bool:
    """Whether a name says that its values identify something."""
    if has_word(path, VERSION_WORDS):
        return False
    ends_with_id = path.lower().endswith("id") and not path.lower().endswith(_WORDS_THAT_END_WITH_ID)
    return ends_with_id or is_code_name(path) or has_name(path, LINE_NUMBER) or has_name(path, NUMBERED_SENSOR)


def may_be_measure(name: str) -> bool:
    """Whether a name leaves open that its numbers are measured or counted: it names no id, place, state or time."""
    is_label = is_id_name(name) or is_code_name(name) or any(has_name(name, kind) for kind in _LABELS)
    return not is_label and not has_word(name, _POSITION_WORDS)


def has_name(name: str, pattern: re.Pattern[str]) -> bool:
    """Whether the words of a column's name match one of the patterns above."""
    return pattern.fullmatch(words_of(name)) is not None


def names_sensor(name: str) -> bool:
    """Whether a name is that of a device or its place, and not just of some id."""
    described = any(pattern.search(name) for pattern in _SENSOR_NAMES) and not has_name(name, ATTRIBUTE)
    return has_name(name, PLACE) or (described and not TIME_NAME.search(name))


def new_field_name(path: str, other_names: Sequence[str]) -> str:
    """Return a valid Avro name for a column's path, with a number if ``other_names`` already has it."""
    name = re.sub(r"[^A-Za-z0-9_]+", "_", remove_accents(path)).strip("_") or "field"
    name = f"field_{name}" if name[0].isdigit() else name
    taken = {other.lower() for other in other_names}
    candidates = chain([name], (f"{name}_{number}" for number in count(2)))
    return next(candidate for candidate in candidates if candidate.lower() not in taken)


def remove_accents(text: str) -> str:
    """Return "Zahler" for "Zähler"."""
    return "".join(c for c in unicodedata.normalize("NFKD", text.replace("ß", "ss")) if not unicodedata.combining(c))


def split_words(path: str) -> list[str]:
    """Return the words of a name in snake_case or camelCase."""
    return [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|[0-9]+", path)]
