"""Marks the formulas of an XLSX or ODS workbook that have no stored result, so that an import rejects their cells.

Libraries write such formulas, and leave the calculation to the spreadsheet program. calamine, the library that reads workbooks,
would take them for empty cells. So they get an error text before it reads the file.
"""

import re
from io import BytesIO
from typing import IO
from zipfile import ZipFile, is_zipfile

NO_RESULT = "#NOT_CALCULATED!"

_HAS_FORMULA = re.compile(rb"</(?:\w+:)?f>|table:formula=")
# An empty value is the result of a formula only in a cell of the type "str".
_IN_XLSX = re.compile(
    rb"<(?P<prefix>(?:\w+:)?)c\b(?P<attributes>[^>]*)(?<!/)>\s*<(?P=prefix)f\b[^>]*(?:/>|>[^<]*</(?P=prefix)f>)\s*"
    rb"(?P<value><(?P=prefix)v ?/>|<(?P=prefix)v></(?P=prefix)v>)?\s*</(?P=prefix)c>"
)
_IN_ODS = re.compile(rb"<table:table-cell\b(?![^>]*value-type=)(?=[^>]*table:formula=)(?=[^>]*(?:/>|></table:))")


def mark_uncalculated_formulas(workbook: IO[bytes]) -> IO[bytes]:
    """Return a workbook in which each formula without a result has the text `NO_RESULT`."""
    marked_parts = {}
    if is_zipfile(workbook):
        with ZipFile(workbook) as book:
            for name in book.namelist():
                if name.endswith(".xml") and (marked := _mark(part := book.read(name))) != part:
                    marked_parts[name] = marked
            if marked_parts:
                with ZipFile(workbook := BytesIO(), "w") as copy:
                    for name in book.namelist():
                        copy.writestr(name, marked_parts.get(name) or book.read(name))
    workbook.seek(0)
    return workbook


def _mark(part: bytes) -> bytes:
    if not _HAS_FORMULA.search(part):
        return part
    as_ods = rb'\g<0> office:value-type="string" office:string-value="%s"' % NO_RESULT.encode()
    return _IN_ODS.sub(as_ods, _IN_XLSX.sub(_mark_xlsx_cell, part))


def _mark_xlsx_cell(cell: re.Match[bytes]) -> bytes:
    if cell["value"] and b't="str"' in cell["attributes"]:
        return cell[0]
    attributes = re.sub(rb'\st="\w*"', b"", cell["attributes"])
    return b'<c%s t="str"><v>%s</v></c>' % (attributes, NO_RESULT.encode())
