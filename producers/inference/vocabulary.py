"""The words in the names of columns by which `fluvial infer` and simulations guess what a column is.

A "level" is a measure that is averaged, such as a temperature, and not added up. A ``path`` is the name of a column.
"""

from fluvial.producers.files.column_names import AMOUNT_WORDS, remove_accents, split_words


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


# Times

EVENT_WORDS = _words("t when start started begin began occurred observed measured recorded logged seen posted sent")
# Times that follow an event, or belong to another one.
LATER_WORDS = _words(
    "end ended finish finished stopped completed closed dropoff ship shipped delivery delivered returned paid due last next"
)
BIRTH_WORDS = _words("birth birthday birthdate dob born geburtstag geburtsdatum")

# Labels. The sets from DEVICES on are compared with `find_subject`.

CALENDAR_WORDS = _words("year quarter season month week weekday weekend day dow hour holiday jahr monat wochentag")
CALENDAR_VALUES = _words(
    "weekday weekend monday tuesday wednesday thursday friday saturday sunday mon tue wed thu fri sat sun"
    " january february march april may june july august september october november december"
    " jan feb mar apr jun jul aug sep oct nov dec"
)
FLAG_VALUES = _words("true false yes no y n t f on off 0 1 ja nein")
_ID_SUFFIXES = _words("id uuid guid key code name no nr num number eui")
DEVICES = _words(
    "sensor device dev meter station probe logger node host hostname server mac imei serial machine vehicle series entity"
    " zahler gerat messstelle fuhler capteur sonde"
)
PLACES = _words(
    "site location room building floor plant zone area region country county city district store shop branch channel"
    " standort raum stadt filiale"
)
# What takes part in many events.
PARTICIPANTS = _words(
    "user customer client account member author person employee driver patient player session product item sku article"
    " zip ip phone postal kunde konto"
)
# What a program numbers when it writes a file, from 1 again in the next one.
ROW_NUMBERS = _words("row line index record entry unnamed")
MESSAGES = _words("event message msg uuid guid")
# What happens once. Other ids, such as that of a bike or a campaign, recur even if a sample has each only once.
OCCURRENCES = MESSAGES | _words(
    "id order invoice receipt sale purchase payment transaction txn tx trade booking trip ride rental call request"
    " post tweet comment review click measurement reading observation"
)
# What lasts, and is listed in a table of its own.
ENTITIES = DEVICES | PLACES | PARTICIPANTS
SUBJECTS = ENTITIES | OCCURRENCES
# What says that a whole number is counted or measured, even in a name such as count_per_room or floor_area.
COUNT_WORDS = _words("count counts cnt n nb of total sum per avg mean area anzahl")
# These follow what is numbered, as in room_no, but also what is counted, as in likes_num.
NUMBER_SUFFIXES = _words("no nr num number")

# Measures

MONEY_AMOUNT_WORDS = AMOUNT_WORDS - {"quantity", "qty", "menge"} | _words("sales profit turnover fare spend")
QUANTITY_WORDS = _words("quantity qty menge")
PRICE_WORDS = _words("price preis")
ENERGY_UNITS = _words("wh kwh mwh gwh")
# These are either what was used since the previous reading, or what a meter shows.
METERED_WORDS = ENERGY_UNITS | _words("energy energie m3 liters litres gallons")
COUNTED_WORDS = _words(
    "usage consumption used verbrauch count units items sold volume distance rain rainfall precipitation bytes"
    " delta diff added clicks views visits likes requests steps passengers"
)
CUMULATIVE_WORDS = _words("cumulative cum accumulated odometer mileage register lifetime zahlerstand")
# These make a level of any name, as in price_per_kwh and max_bytes.
RATIO_WORDS = PRICE_WORDS | _words("per rate ratio percent percentage pct avg average mean median min max balance")
LEVEL_WORDS = _words(
    "temperature temp humidity pressure voltage moisture speed level power kw watts cpu memory disk latency"
)
# What describes the device or its link, or only accompanies the main measure.
SECONDARY_WORDS = _words(
    "battery batt bat vdd vcc rssi snr lqi linkquality signal noise txpower gain freq frequency size satellites hdop"
    " accuracy precision quality uptime counter reactive apparent kvar kvarh discount tax tip shipping x y z"
)
FLAG_WORDS = _words("ok is has flag alarm")
SEQUENCE_WORDS = _words("fcnt offset partition crc checksum")


def list_words(path: str) -> list[str]:
    """Return the words of a name, without accents. A unit such as kWh or m3 is one word."""
    plain = remove_accents(path)
    for unit in ("kVArh", "kVarh", "kVAr", "kWh", "kW", "MWh", "GWh"):
        plain = plain.replace(unit, f"_{unit.lower()}_")
    words = split_words(plain)
    return [*words, "m3"] if words[-2:] == ["m", "3"] else words


def mentions(path: str, words: frozenset[str]) -> bool:
    """Whether a name has one of some words."""
    return not words.isdisjoint(list_words(path))


def find_subject(path: str) -> str:
    """Return what a label names: "station" for ``start_station_id`` and ``stationid``, and "id" for ``id``."""
    words = [word for word in list_words(path) if not word.isdecimal()]
    while len(words) > 1 and words[-1] in _ID_SUFFIXES:
        words.pop()
    subject = words[-1] if words else ""
    return subject.removesuffix("id") if subject.removesuffix("id") in SUBJECTS else subject
