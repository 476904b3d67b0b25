"""Run a script after `import heturun`. The launcher starts this for a script that imports heturun late.

That import keeps Accelerate from starting a process group, so it must come before the script's `TrainingArguments`.
"""

import sys

from heturun.worker.program import find_program

if __name__ == "__main__":
    program = find_program(sys.argv[1:])
    program.set_import_path()
    program.run()
