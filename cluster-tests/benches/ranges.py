#!/usr/bin/env python3
"""Prints the least and the greatest value of each headline figure: `ranges.py RUN...`. A run is a directory."""

import json
import sys
from collections import defaultdict
from pathlib import Path

# The fields that name a row of each bench.
KEYS = {
    "distant": ["workload", "clients", "server"],
    "peers": ["workload", "clients", "server"],
    "request_floor": ["workload", "server"],
    "failover": ["what"],
}
FIGURES = [
    ("distant", "us"),
    ("peers", "per_s"),
    ("peers", "ratio"),
    ("request_floor", "us"),
    ("request_floor", "times_floor"),
    ("failover", "median_ms"),
    ("failover", "max_ms"),
]


def result_of(run, bench):
    return json.loads(Path(run, bench).read_text().splitlines()[-1])


def collect(runs, bench, field):
    """The value of each row in each run. Of quartiles, that is the middle one."""
    values = defaultdict(list)
    for run in runs:
        for row in result_of(run, bench)["rows"]:
            value = row[field][1] if isinstance(row[field], list) else row[field]
            values[tuple(row[key] for key in KEYS[bench])].append(value)
    return values


def print_ranges(title, values):
    print(title)
    for key, own in values.items():
        low, high = (float(f"{value:.3g}") for value in [min(own), max(own)])
        print(f"  {', '.join(map(str, key)):<48} {low:,g} to {high:,g}")


def main(runs):
    for bench, field in FIGURES:
        print_ranges(f"{bench}: {field}", collect(runs, bench, field))
    packs = defaultdict(list)
    for run in runs:
        for row in result_of(run, "pack")["figures"]["rows"]:
            packs[(row["what"],)] += row["medians"]
    print_ranges("pack", packs)


if __name__ == "__main__":
    main(sys.argv[1:])
