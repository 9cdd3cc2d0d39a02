"""`python -m packmaster` runs the program."""

import os
import sys

from .program import find_program

if __name__ == "__main__":
    try:
        program = find_program()
        os.execv(program, [program, *sys.argv[1:]])
    except OSError as error:
        sys.exit(f"packmaster: {error}")
