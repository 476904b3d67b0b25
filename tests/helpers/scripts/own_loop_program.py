"""A training program that knows nothing of heturun: python own_loop_program.py OUTPUT [HABIT]"""

import json
import logging
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import psutil

output = Path(sys.argv[1])
habit = sys.argv[2] if len(sys.argv) > 2 else ""
if habit == "child":
    sys.exit(subprocess.call([sys.executable, __file__, str(output)]))

import torch  # noqa: E402
from torch import nn  # noqa: E402

print("starting")
logging.basicConfig(filename=output.parent / "log", level=logging.INFO)
if habit == "ddp":
    torch.distributed.init_process_group("gloo")
if habit == "cannot be sent":
    if (output.parent / "run").exists() or input("Train? ") != "y":
        sys.exit("this run exists already")
    (output.parent / "run").mkdir()
    torch.save(os.getpid(), output.parent / "run/process.tmp")
    (output.parent / "run/process.tmp").rename(output.parent / "run/process.pt")
    assert [torch.load(path) for path in (output.parent / "run").glob("*")] == [os.getpid()]
if habit == "asks and waits" and sys.stdin.read() != "first\nsecond\n":
    sys.exit("the standard input has not arrived whole")
with open(output.parent / "starts", "a") as starts:
    print(os.getpid(), file=starts)
torch.manual_seed(0)
model = nn.Sequential(*(nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Dropout(0.2)) for _ in range(4)))
if habit == "cannot be sent":
    local = threading.local()
    local.gain = 1.0
    model[0][0].register_forward_hook(lambda layer, inputs, result: result * local.gain)
if habit == "graph":
    from torch.utils.tensorboard import SummaryWriter

    with SummaryWriter(output.parent) as writer:
        writer.add_graph(model, torch.zeros(4, 8))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
# Plain PyTorch compiles nothing under this stance either, and keeps the wrapper.
torch.compiler.set_stance("force_eager" if habit == "plain" else "default")
model = torch.compile(model)
for step in range(6):
    model(torch.randn(4, 8)).square().mean().backward()
    if step % 2:
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()
        optimizer.zero_grad()
    if habit == "loses a stage" and step == 2:
        (other,) = {process.pid for process in psutil.Process().parent().children()} - {os.getpid()}
        os.kill(other, signal.SIGKILL)
if habit == "asks and waits":
    try:
        print("waiting", flush=True)
        time.sleep(200)
        sys.exit("no Ctrl-C has arrived")
    except KeyboardInterrupt:
        pass
torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"]}, output)
seen = [name for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK", "MASTER_ADDR") if name in os.environ]
print("sees", json.dumps([seen, torch.distributed.is_initialized(), sys.argv[3:]]))
