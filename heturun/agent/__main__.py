"""Entry point of `python -m heturun.agent`."""

import sys

from heturun.agent.main import main

sys.exit(main())
