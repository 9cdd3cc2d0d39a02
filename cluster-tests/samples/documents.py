"""Reads and writes the samples in the README and the guides."""

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
GUIDES = ROOT / "deploy/guides"
DOCUMENTS = [ROOT / "README.md", *sorted(GUIDES.glob("*.md"))]
SAMPLE = re.compile(r"^(?P<fence>```\w+ sample=(?P<name>\S+)\n)(?P<text>.*?)^```$", re.MULTILINE | re.DOTALL)
COLUMNS_MAX = 120
NO_BREAK = "\N{NO-BREAK SPACE}"


def printable(output: str) -> str:
    """Shortens tokens and wraps long lines. Nothing else is changed in an output."""
    output = re.sub(r"(pm1_\w{16})\w+", r"\1...", output)
    return "".join(wrapped(line) + "\n" for line in output.rstrip().splitlines())


def wrapped(line: str) -> str:
    """A command at the end of the line stays in one piece, so that a reader can copy it."""
    joined = re.sub(r"(?<=: )packmaster [^:]*$", lambda command: command[0].replace(" ", NO_BREAK), line)
    return textwrap.fill(joined, COLUMNS_MAX, break_on_hyphens=False, break_long_words=False).replace(NO_BREAK, " ")


def read_samples() -> list[tuple[str, str]]:
    """The name and the text of each sample. Several documents may show the same one."""
    return [(block["name"], block["text"]) for path in DOCUMENTS for block in SAMPLE.finditer(path.read_text())]


def write_samples(outputs: dict[str, str]) -> None:
    for path in DOCUMENTS:
        old = path.read_text()
        new = SAMPLE.sub(lambda block: block["fence"] + outputs.get(block["name"], block["text"]) + "```", old)
        if new != old:
            path.write_text(new)


def program_after(guide: str, heading: str) -> str:
    """The first block of Python after this heading."""
    section = (GUIDES / guide).read_text().split(f"{heading}\n")[1]
    return section.split("```python\n")[1].split("```")[0]
