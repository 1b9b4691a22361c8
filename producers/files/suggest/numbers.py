"""Which columns hold numbers, with which separators, and which texts stand for missing values."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import mode

from fluvial.producers.convert.units import known_unit, shared_unit
from fluvial.producers.convert.values import (
    FLAGGED_NUMBER,
    DecimalSeparator,
    count_numbers,
    has_thousands_with_points,
    is_measure,
    is_quoted_number,
)
from fluvial.producers.files.import_plan import ImportRequest
from fluvial.producers.files.suggest.sample import Sample

_THOUSANDS = re.compile(r"-?[1-9]\d{0,2}\.\d{3}")
_MISSING_CODE = re.compile(r"-99+([.,][09]+)?|[nN][aA][nN]")


@dataclass(frozen=True, slots=True)
class NumberChoice:
    """One way to read the numbers: the value of --decimal, the columns that then hold numbers, and when it is right."""

    decimal: DecimalSeparator | None
    columns: tuple[str, ...]
    condition: str = ""
    drop_flags: bool = False


def choose_numbers(sample: Sample, columns: Sequence[str], request: ImportRequest) -> list[NumberChoice]:
    """Return how to read the numbers in some columns; several ways if the file and the user's options do not decide."""
    choices = _choose_separators(sample, columns, request.decimal)
    matches = {name: [re.match(FLAGGED_NUMBER, cell) for cell in sample.values(name)] for name in columns}
    flagged = {name: list(filter(None, cells)) for name, cells in matches.items() if cells and all(cells)}
    # Both are offered if other columns have decimal points.
    has_both_separators = {choice.decimal for choice in choices} == {None, ","}
    is_doubtful = bool(flagged) and (has_both_separators or _may_have_flags(list(flagged.values())))
    if not request.drop_flags and (request.decimal or not is_doubtful):
        return choices
    others = _choose_separators(sample, [name for name in columns if name not in flagged], request.decimal)[0]
    numeric = tuple(name for name in columns if name in flagged or name in others.columns)
    with_flags = NumberChoice(others.decimal, numeric, drop_flags=True)
    if request.drop_flags:
        return [with_flags]
    if others.decimal == ",":
        return choices
    example = next(iter(flagged.values()))[0]
    alternatives = [replace(with_flags, condition=f"{example[0]} is {example[1]} with a quality flag")]
    for choice in choices:
        meaning = "has a decimal comma" if choice.decimal == "," else "is no measure"
        alternatives.append(replace(choice, condition=choice.condition or f"{example[0]} {meaning}"))
    return alternatives


def _may_have_flags(columns: Sequence[Sequence[re.Match[str]]]) -> bool:
    """Whether the ends of cells such as 10132,1 behave like flags: decimals would vary more than the digits before them."""
    cells = [cell for column in columns for cell in column]
    if not all(is_quoted_number(cell[0].replace(",", ".")) for cell in cells):
        return True
    flags = [cell[2] for cell in cells]
    if set(flags) in ({"0"}, {"0", "5"}):  # whole numbers and halves
        return False
    usual_flag = mode(flags)
    # Few instruments resolve six digits.
    is_long = any(all(len(cell[1]) >= 5 for cell in column) for column in columns)
    numbers_vary = any(len({cell[1] for cell in column if cell[2] == usual_flag}) > 1 for column in columns)
    return (is_long and len(set(flags)) <= 3) or (numbers_vary and 2 * flags.count(usual_flag) > len(flags))


def _choose_separators(sample: Sample, columns: Sequence[str], given: DecimalSeparator | None) -> list[NumberChoice]:
    """Return the possible values of --decimal. A decimal comma is only certain if nothing else fits the file."""
    texts = {name: _without_unit(sample, name) for name in columns if name not in sample.typed_numbers}

    def choice(decimal: DecimalSeparator | None, condition: str = "") -> NumberChoice:
        numeric = (n for n in columns if n not in texts or is_measure(texts[n], sample.nulls, decimal))
        return NumberChoice(decimal, tuple(numeric), condition)

    if given is not None:
        return [choice(given)]
    numeric = {name for decimal in (None, ",", ".") for name in choice(decimal).columns if name in texts}
    cells = [cell for name in texts if name in numeric for cell in texts[name]]
    plain, comma, point = (count_numbers(cells, sample.nulls, decimal) for decimal in (None, ",", "."))
    thousands = next(filter(None, (has_thousands_with_points(texts[name]) for name in texts)), None)
    dotted = [cell for cell in cells if "." in cell and is_quoted_number(cell)]
    if dotted and plain == comma == point and thousands is None and all(map(_THOUSANDS.fullmatch, dotted)):
        number = dotted[0]
        return [
            choice(None, f"{number} has three decimals"),
            choice(",", f"{number} means {number.replace('.', '')}"),
        ]
    if plain >= max(comma, point) and thousands is None:
        return [choice(None)]
    if comma == point:
        example = thousands or next((cell for cell in cells if "," in cell), None)
        if example is None:  # spaces or apostrophes between thousands
            return [choice(".")]
        return [
            choice(",", f"{example} means {example.replace('.', '').replace(',', '.')}"),
            choice(".", f"{example} means {example.replace(',', '')}"),
        ]
    if point > comma:
        return [choice("." if point > plain else None)]
    # Numbers such as 21.5 in other columns show that the commas may separate something else.
    lost = [name for name in choice(None).columns if name not in choice(",").columns]
    if lost:
        return [choice(None, f"the measures are in {', '.join(lost)}"), choice(",", "the measures have decimal commas")]
    return [choice(",")]


def missing_value_texts(sample: Sample, measures: Sequence[str], numbers: NumberChoice) -> tuple[str, ...]:
    """Return the values of --null if the measures have codes such as -999, with the usual texts that this replaces."""
    cells = {cell for name in measures for cell in sample.cells[name] if cell}
    codes: set[str] = set()
    if numbers.drop_flags:
        cells = {re.sub(FLAGGED_NUMBER, r"\1", cell) for cell in cells}
        # Such files have numbers of a fixed width, and fill missing ones with nines.
        codes = {cell for cell in cells if re.fullmatch(r"\+?9{4,}", cell)}
    codes |= {cell for cell in cells if _MISSING_CODE.fullmatch(cell)}
    # Next to -80, the number -99 is a measurement.
    lowest = min((_rough_number(cell) for cell in cells - codes), default=0)
    codes = {code for code in codes if not lowest < _rough_number(code) / 2 < 0}
    return tuple(sorted(codes | (cells & set(sample.nulls)))) if codes else ()


def _rough_number(text: str) -> int:
    """Return the digits before the first separator of a negative number, with their sign; 0 for other texts."""
    negative = re.match(r"-\d{1,20}", text)
    return int(negative[0]) if negative else 0


def _without_unit(sample: Sample, name: str) -> list[str]:
    texts = sample.values(name)
    unit = shared_unit(texts, sample.nulls)
    if not known_unit(unit) and not all(text.endswith(f" {unit}") for text in texts):  # such as the room 101a
        return texts
    return [text.removesuffix(unit).strip() for text in texts]
