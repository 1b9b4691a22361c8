"""Names and texts in statements. SQL and CQL quote them in the same way."""


def quote_name(name: str) -> str:
    """Return a name as an identifier."""
    return '"' + name.replace('"', '""') + '"'


def quote_text(text: str) -> str:
    """Return a text as a literal."""
    return "'" + text.replace("'", "''") + "'"


def part_text(part: object) -> str:
    """Return one part of a key as a text that DuckDB parses to its value."""
    if not isinstance(part, bytes):
        return str(part)
    return "".join(chr(byte) if 32 <= byte < 127 and byte not in b"\\'\"" else f"\\x{byte:02X}" for byte in part)
