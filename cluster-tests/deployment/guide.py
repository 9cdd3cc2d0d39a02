"""Reads the commands of a guide in deploy/guides, so that tests run them as printed."""
import re
import textwrap

from common import DEPLOY


def section(guide: str, heading: str) -> str:
    """The text from this heading to the next one."""
    text = (DEPLOY / 'guides' / guide).read_text()
    return text.split(f'# {heading}\n')[1].split('\n#')[0]


def commands(guide: str, heading: str) -> list[str]:
    """The indented blocks of a section."""
    blocks = re.findall(r'\n\n((?:    .*\n)+)', section(guide, heading))
    assert blocks, f'"{heading}" in {guide} has no commands'
    return [textwrap.dedent(block) for block in blocks]
