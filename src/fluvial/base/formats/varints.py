"""Variable-length integers, as in Kafka's records and Thrift: seven bits per byte, the lowest first."""


def encode_varint(number: int) -> bytes:
    """Encode a number that is not negative."""
    codes = bytearray()
    while number >= 0x80:
        codes.append(number & 0x7F | 0x80)
        number >>= 7
    codes.append(number)
    return bytes(codes)


def encode_zigzag(number: int) -> bytes:
    """Encode a signed number. Its sign becomes the lowest bit."""
    return encode_varint(2 * number if number >= 0 else -2 * number - 1)
