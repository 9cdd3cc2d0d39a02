"""Runs the stories, and renews or checks their samples. Start it with `run`, which gives it its own network."""

import argparse
import difflib
import sys
from pathlib import Path

import stories
from cluster import blank_hosts
from documents import printable, read_samples, write_samples
from hosts import create_network
from shape import shape

STORIES = {
    story.__name__: story
    for story in (stories.readme, stories.operate, stories.backup, stories.incident, stories.disks, stories.salvage)
}


def run_story(name: str, binary: Path, is_renewal: bool) -> dict[str, str]:
    print(f"running the story '{name}'")
    # A busy disk would add warnings to the outputs. But the times in the README must include real syncs.
    parent = "/var/tmp" if is_renewal and name == "readme" else "/dev/shm"
    with blank_hosts(binary, parent) as cluster:
        STORIES[name](cluster)
        return {sample: printable(output) for sample, output in cluster.samples.items()}


def find_problems(outputs: dict[str, str], has_run_all: bool) -> list[str]:
    samples = read_samples()
    problems = [f"no document shows '{name}':\n{text}" for name, text in outputs.items() if name not in dict(samples)]
    for name, text in samples:
        if name not in outputs:
            if has_run_all:
                problems.append(f"no story records '{name}'")
        elif shape(text) != shape(outputs[name]):
            lines = difflib.unified_diff(text.splitlines(True), outputs[name].splitlines(True), "document", "program")
            problems.append(f"'{name}' has another shape; run `cluster-tests/samples/run renew`:\n{''.join(lines)}")
    return problems


def main() -> None:
    parser = argparse.ArgumentParser(usage="run {renew,check} [STORY...]")
    parser.add_argument("binary", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("mode", choices=["renew", "check"])
    parser.add_argument("stories", nargs="*", help=f"some of {', '.join(STORIES)}; by default all")
    arguments = parser.parse_args()
    if set(arguments.stories) - STORIES.keys():
        parser.error(f"the stories are: {', '.join(STORIES)}")
    is_renewal = arguments.mode == "renew"

    create_network()
    outputs: dict[str, str] = {}
    for name in arguments.stories or STORIES:
        outputs |= run_story(name, arguments.binary, is_renewal)
    if is_renewal:
        write_samples(outputs)
    if problems := find_problems(outputs, has_run_all=not arguments.stories):
        sys.exit("\n".join(problems))
    print(f"{len(outputs)} samples match the program")


if __name__ == "__main__":
    main()
