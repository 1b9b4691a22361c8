"""Recognises units of measurement in imported files: after each number, or in or below the name of a column.

Names also have other texts in brackets ("Temp (in)", "Soil (10 cm)", "Phase (A)"), so only known units are accepted there.
"""

import re
from collections.abc import Iterable, Sequence

import pyarrow as pa
import pyarrow.compute as pc

from fluvial.base.formats.columnar.arrow_columns import mask_of
from fluvial.producers.files.rejections import InvalidRows

_WITH_UNIT = re.compile(r"[-+−]?[\d.,]*\d\s*([^\W\d_][^\d\s]{0,9}|[%‰°℃℉][^\d\s]{0,9})")
# Dashboards shorten 1020 to "1.02 K". Other numbers of such a column have another magnitude.
_MAGNITUDES = {"", "k", "K", "M", "Mil", "G", "B", "Bil", "T", "Tri"}

# These units are recognised without brackets. Those of the first line also count in all lower or all upper case.
_CLEAR = (
    "kWh MWh hPa mbar ppm ppb rpm psi mph lux kvar kVA kHz MHz dBm mmHg",
    "kW MW Wh VA Pa kPa mm cm km mV mA kV Hz kg dB kOhm MOhm Lux degC degF percent",
)
# These units may have a prefix such as m or k.
_PREFIXED = "g m s A V W J K L l bar mol Ω Ohm ohm"
_OTHERS = (
    "h % ‰ %RH ° °C °F deg degrees dm cl hl dS mS µS uS nT µT mT kN Nm Bq lm lx klx Wp kWp GW GWh MJ GJ MPa MΩ varh kvarh dBA",
    "m2 m3 m² m³ cm2 cm3 cm² cm³ km² dm³ inHg in/h in/hr atm kn kt kts knots kmh ft mi oz lb lbs gal gpm cfm pH NTU PSU kcal",
    "volt volts Volts watt watts Watts amp amps Amps meter meters second EUR USD CHF GBP ct € $ £",
)
# Alone, these mostly mean something else, such as a minimum.
_ONLY_IN_PRODUCTS = "1 min d day a yr hr t ha counts"
_CLEAR_UNITS = frozenset(" ".join((*_CLEAR, _CLEAR[0].lower(), _CLEAR[0].upper())).split())
_UNITS = _CLEAR_UNITS | {p + u for p in ("", *"nµμumk") for u in _PREFIXED.split()} | set(" ".join(_OTHERS).split())
_IN_PRODUCTS = _UNITS | set(_ONLY_IN_PRODUCTS.split())
_DEGREES = re.compile(r"(?:deg(?:rees?|\.)?|Grad|[°º])?[ _]?([CF])(?:elsius|ahrenheit)?", re.IGNORECASE)
# "l/100km", "W m-2"
_BETWEEN_FACTORS = re.compile(r" ?[/·×] ?(?:100 ?)?| (?=\w+[-−⁻])")
_EXPONENT = re.compile(r"(?:(?:\^|\*\*)?[-−]?\d|⁻?[¹²³])$")
# Not the plural of "Error(s)".
_BRACKETS = re.compile(r"(?!(?<=\w)\(s\))\s*(?:\([^()]*\)|\[[^\[\]]*\])")
# "Preis per kWh" has another unit, and "Soil 10 cm" a depth.
_BEFORE_OTHERS = re.compile(r"per|pro|par|por|je|\d+|[<>]=?")


def units_in_cells(texts: Iterable[str], nulls: Sequence[str]) -> list[str]:
    """Return the different units after the numbers of a column; none unless most cells are numbers with a known unit."""
    matches = [_WITH_UNIT.fullmatch(t.strip()) for t in texts if t.strip() and t.strip() not in nulls]
    units = [m[1] for m in matches if m and known_unit(m[1]) and m[1] not in _MAGNITUDES]
    return list(dict.fromkeys(units)) if 2 * len(units) > len(matches) else []


def shared_unit(texts: Iterable[str], nulls: Sequence[str]) -> str:
    """Return the unit after every number of a column, as in "21.5 °C", or "" if there is none or several."""
    found = [_WITH_UNIT.fullmatch(t.strip()) for t in texts if t.strip() not in nulls]
    units = {m[1] if m else "" for m in found}
    unit = units.pop() if len(units) == 1 else ""
    return "" if unit in _MAGNITUDES else unit


def without_unit(texts: pa.Array, unit: str, nulls: Sequence[str], invalid: InvalidRows, where: str) -> pa.Array:
    """Return the numbers of texts such as "21.5 °C". Numbers without this unit are marked."""
    texts = pc.utf8_trim_whitespace(texts)
    given = mask_of(pc.invert(pc.is_in(texts, pa.array([*nulls, "", None], texts.type))))
    having = mask_of(pc.ends_with(texts, unit).fill_null(False))
    invalid.mark(given & ~having, f"{where}: without the unit {unit} of the other numbers")
    return pc.utf8_rtrim_whitespace(pc.if_else(pa.array(having), pc.utf8_slice_codeunits(texts, 0, -len(unit)), texts))


def known_unit(text: str) -> str:
    """Return a text if it is a unit, with the usual sign for degrees, or else ""."""
    text = text.strip(" ()[]").removeprefix("in ").replace("℃", "°C").replace("℉", "°F")
    if (degrees := _DEGREES.fullmatch(text)) and text not in ("c", "f"):
        return f"°{degrees[1].upper()}"
    factors = [f if f == "1" else _EXPONENT.sub("", f) for f in _BETWEEN_FACTORS.split(text)]
    return text if text in _UNITS or (len(factors) > 1 and set(factors) <= _IN_PRODUCTS) else ""


def unit_in_name(name: str, others: Iterable[str] = ()) -> str:
    """Return the unit in a column's name, such as "Temperature (°C)" or "Humidity %", or "".

    ``others`` are the other columns. Next to "Voltage (B)", the name "Voltage (A)" has no unit.
    """
    found = {unit: m for m in _BRACKETS.finditer(name) if (unit := known_unit(m[0]))}
    if len(found) == 1:
        ((unit, m),) = found.items()
        letter = re.compile(re.escape(name[: m.start()]) + r"\s*[(\[](\w)[)\]]" + re.escape(name[m.end() :]))
        labels = (letter.fullmatch(o) for o in others) if len(m[0].strip()) == 3 else ()
        return "" if any(label and not known_unit(label[1]) for label in labels) else unit
    *before, last = re.split(r"[\s_,]+|(?=%$)", _BRACKETS.sub("", name).strip())
    clear = last in _CLEAR_UNITS or re.search("[%‰°²³/]", last)
    return known_unit(last) if clear and before and not _BEFORE_OTHERS.fullmatch(before[-1]) and not found else ""
