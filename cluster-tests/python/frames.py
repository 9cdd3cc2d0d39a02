"""Frames of the peer port. A message is a dict by the numbers of its fields in proto/."""


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(message):
    data = b""
    for field, value in message.items():
        if isinstance(value, int):
            data += varint(field << 3) + varint(value)
        else:
            value = encode(value) if isinstance(value, dict) else value.encode() if isinstance(value, str) else value
            data += varint(field << 3 | 2) + varint(len(value)) + value
    return data


def frame(message):
    data = encode(message)
    return len(data).to_bytes(4, "big") + data


def decode(data):
    """Values are numbers or bytes. Of a repeated field, the last one stays."""
    rest, message = iter(data), {}

    def number(first):
        return first if first < 128 else first & 127 | number(next(rest)) << 7

    for first in rest:
        key, value = number(first), number(next(rest))
        message[key >> 3] = bytes(next(rest) for _ in range(value)) if key & 7 == 2 else value
    return message
