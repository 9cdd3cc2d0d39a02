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


def listing(guide: str, heading: str, language: str) -> str:
    """The first fenced block of a section in this language."""
    return section(guide, heading).split(f'```{language}\n')[1].split('```')[0]


def with_open_client_port(configuration: str, network: str) -> str:
    """A configuration with a section [listen], after "Open the client port" of by-hand.md."""
    [lines] = commands('by-hand.md', 'Open the client port')
    closed = '\ndurus = "127.0.0.1:2972"\n'
    assert configuration.count(closed) == 1, configuration
    return configuration.replace(closed, '\n' + lines.replace('10.0.8.0/24', network))
