"""train_resnet.py for tests of --emulate: once the file $HURRY exists, emulated compute takes no time."""

import os
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[3]))

import pipeline.train.emulated
import train_resnet
from pipeline.hetero.emulator.precise_sleep import SleepClock


class SkippableClock(SleepClock):
    """Clock that stops sleeping once the file $HURRY exists."""

    def wait_until(self, moment: float) -> None:
        if not os.path.exists(os.environ["HURRY"]):
            super().wait_until(moment)


if __name__ == "__main__":
    pipeline.train.emulated.SleepClock = SkippableClock  # type: ignore[misc]
    train_resnet.main()
