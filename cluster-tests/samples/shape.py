"""The shape of an output: its words in their order, without what differs between two runs."""

import re

# These numbers say how safe the data is, and are the same in every run.
FIXED_NUMBERS = r"(survives\S*[ =]\d+|\d+ of \d+ voters|only \d+ of \d+|discarded: \d+|echo \$\? \d+)"
VARIABLE_PARTS = [
    (r"pm1_\w+", "TOKEN"),
    (r"\d{4}-?\d\d-?\d\d[T ]\d\d:?\d\d:?\d\d(\.\d+)?Z?", "TIME"),
    (r"\b[0-9a-f]{8,}\b", "0"),
    # This includes the number in the name of a node.
    (r"\d+([.,]\d+)*", "0"),
    (r"\b0 ?(µs|ms|s)\b", "DURATION"),
    (r"\b0 (B|[KMGT]iB)\b", "SIZE"),
    # An election lists the voters that have answered in time.
    (r"(, n0 has seq 0 of epoch 0)+", ", n0 has seq 0 of epoch 0"),
    (r"─+", "─"),
]


def shape(output: str) -> list[str]:
    # The widths of columns and the ends of lines depend on the lengths of numbers.
    text = " ".join(output.split())
    fixed = re.findall(FIXED_NUMBERS, text)
    for pattern, placeholder in VARIABLE_PARTS:
        text = re.sub(pattern, placeholder, text)
    return text.split() + fixed
