"""A `heturun.fit` script whose pipelines meet the fault FAULT: python unattended_script.py FOLDER FAULT [flags]."""

import errno
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

import heturun

X = torch.randn(256, 6, generator=torch.Generator().manual_seed(1))
Y = X[:, :3].argmax(1)
AT = 12  # the update after which the fault strikes


class Faults(torch.utils.data.Dataset[Any]):
    """The data set, and a hook of the optimiser."""

    def __init__(self, folder: Path, fault: str, model: nn.Module) -> None:
        self.folder = folder
        self.fault = fault
        self.model = model
        self.updates = 0
        first_life = os.environ.get("HETURUN_INCARNATION", "0") == "0"
        self.victim = first_life and (fault.startswith("all") or os.environ["HETURUN_PIPELINE"] == "0")

    def __len__(self) -> int:
        return len(X)

    def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
        if self.victim and self.updates >= AT and self.fault.endswith("hang"):
            time.sleep(1000)
        if self.victim and self.updates >= AT and self.fault == "stale":
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return X[index], Y[index]

    @torch.no_grad()
    def after_step(self, optimizer: torch.optim.Optimizer, *_: Any) -> None:
        self.updates += 1
        time.sleep(0.005)
        if not self.victim or not (self.updates == AT or (self.fault == "nan again" and self.updates > AT)):
            return
        weight = optimizer.param_groups[0]["params"][0]
        if "nan" in self.fault:
            weight.fill_(float("nan"))
        elif self.fault == "garbage":
            weight.normal_(0, 1000)
        elif self.fault == "late":
            os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    folder = Path(sys.argv[1])
    fault = sys.argv[2]
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(6, 16), nn.Tanh(), nn.Linear(16, 3))
    faults = Faults(folder, fault, model)
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    optimizer.register_step_post_hook(faults.after_step)
    while fault == "late" and os.environ["HETURUN_INCARNATION"] != "0" and not (folder / "finished").exists():
        time.sleep(0.05)
    try:
        heturun.fit(model, faults, optimizer=optimizer, epochs=10, batch_size=8, workers=0, argv=sys.argv[3:])
    except SystemExit:
        (folder / "left out").touch()
        raise
    (folder / "finished").touch()
    while fault == "late" and not (folder / "left out").exists():
        time.sleep(0.05)
    if not any(each.is_meta for each in model.parameters()):
        print(f"pipeline {os.environ['HETURUN_PIPELINE']} has loss {nn.functional.cross_entropy(model(X), Y):.3f}")


if __name__ == "__main__":
    main()
