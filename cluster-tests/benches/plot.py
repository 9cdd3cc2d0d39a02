#!/usr/bin/env python3
"""Draws the plot of BENCHMARKS.md from the medians of several runs: `plot.py RUN... >comparison.svg`."""

import sys
from statistics import median

import ranges

PANEL_WIDTH, PANEL_HEIGHT, COLUMNS = 290, 112, 3
LABEL_WIDTH, BAR_WIDTH_MAX, ROW_HEIGHT = 86, 140, 19
OURS, OTHERS = "#1f6feb", "#8c959f"


def request_panel(rates, workload, clients):
    title = f"{workload}s a second, {clients} client{'s' * (clients > 1)}"
    return title, [(key[2], median(own)) for key, own in rates.items() if key[:2] == (workload, clients)]


def pause_panel(pauses, title, fault):
    bars = [
        ("packmaster", f"{fault}-with-leader, this build"),
        ("etcd", f"{fault}, etcd, default"),
        ("etcd, tuned", f"{fault}, etcd, 100 ms"),
    ]
    return f"{title}: pause in ms", [(label, median(pauses[(what,)])) for label, what in bars]


def draw_panel(index, title, bars):
    yield f'<g transform="translate({index % COLUMNS * PANEL_WIDTH + 12} {index // COLUMNS * PANEL_HEIGHT + 20})">'
    yield f'<text font-weight="bold">{title}</text>'
    longest = max(value for _, value in bars)
    for row, (label, value) in enumerate(bars, start=1):
        y = row * ROW_HEIGHT
        width = value / longest * BAR_WIDTH_MAX
        color = OURS if label == "packmaster" else OTHERS
        rounded = float(f"{value:.3g}")
        yield f'<text y="{y}">{label}</text>'
        yield f'<rect x="{LABEL_WIDTH}" y="{y - 11}" width="{width:.1f}" height="13" fill="{color}"/>'
        yield f'<text x="{LABEL_WIDTH + width + 5:.1f}" y="{y}">{rounded:,g}</text>'
    yield "</g>"


def main(runs):
    requests = ranges.collect(runs, "peers", "per_s")
    pauses = ranges.collect(runs, "failover", "median_ms")
    panels = [
        request_panel(requests, "read", 1),
        request_panel(requests, "write", 1),
        pause_panel(pauses, "leader killed", "kill"),
        request_panel(requests, "read", 8),
        request_panel(requests, "write", 8),
        pause_panel(pauses, "leader frozen", "stop"),
    ]
    size = f'width="{COLUMNS * PANEL_WIDTH}" height="{2 * PANEL_HEIGHT}"'
    print(f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="12">')
    print(f'<rect {size} fill="white"/>')
    for index, (title, bars) in enumerate(panels):
        print("\n".join(draw_panel(index, title, bars)))
    print("</svg>")


if __name__ == "__main__":
    main(sys.argv[1:])
