#!/usr/bin/env python3
"""Prints the licences of the Rust libraries that are linked into packmaster, for those who pass the program on. Needs cargo.

LIBRARY-LICENSES.txt has its output, so that a wheel can be built without it. .ci/stages/wheel compares the two.
"""
import json
import re
import subprocess
from collections import defaultdict
from pathlib import Path

SOURCE = Path(__file__).resolve().parent.parent


def cargo(*words):
    return subprocess.run(['cargo', *words], cwd=SOURCE, check=True, stdout=subprocess.PIPE, text=True).stdout


def libraries():
    """Their entries in `cargo metadata`, which also lists what only the build and the tests use."""
    tree = cargo('tree', '--locked', '--package', 'packmaster', '--edges', 'normal,no-proc-macro', '--prefix', 'none')
    linked = set(re.findall(r'(?m)^(\S+) v(\S+)', tree))
    host = re.search(r'host: (\S+)', cargo('-vV'))[1]
    packages = json.loads(cargo('metadata', '--locked', '--format-version', '1', '--filter-platform', host))['packages']
    return [it for it in packages if it['source'] and (it['name'], it['version']) in linked]


def texts(library):
    files = sorted(Path(library['manifest_path']).parent.iterdir())
    files = [it for it in files if it.is_file() and re.match(r'(?i)licen[cs]e|copying|copyright|notice', it.name)]
    # Where a library leaves the choice, the shorter licence is taken.
    if re.fullmatch(r'(MIT( OR |/)Apache-2.0|Apache-2.0( OR |/)MIT)', library['license']):
        files = [it for it in files if 'MIT' in it.name.upper()] or files
    authors = ', '.join(library['authors']) or library['repository']
    return [it.read_text(errors='replace').strip() for it in files] or [f'By {authors}. The library comes without a licence file.']


users = defaultdict(list)
for library in libraries():
    for text in texts(library):
        users[text].append(f'{library["name"]} ({library["license"]})')
print('packmaster is linked with the libraries below. Each text follows the list of those that it belongs to.')
print('It also contains the standard library of Rust, by The Rust Project Developers (MIT OR Apache-2.0).')
for text, names in users.items():
    print('', '=' * 80, *names, '-' * 80, text, sep='\n')
