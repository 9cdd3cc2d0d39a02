"""The program of the previous release."""
import os
import re

from common import CACHE, ROOT, run


def previous_release():
    """The path in PREVIOUS_BIN, or else that of the build which the upgrade tests make."""
    if given := os.environ.get('PREVIOUS_BIN'):
        return given
    version = re.search(r'PREVIOUS: .*?"(.*?)"', (ROOT / 'cluster-tests/src/binary.rs').read_text())[1]
    program = CACHE.parent / f'cluster-tests/packmaster-{version}/packmaster'
    if not program.exists():
        run('cargo', 'test', '-p', 'cluster-tests', '--test', 'processes', '--', '--ignored', 'upgraded_in_place',
            timeout=None)
    return program
