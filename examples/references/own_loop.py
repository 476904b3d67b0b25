"""A plain training loop with the local SGD optimiser, as in the README of Distributed SGD for Computer Vision.

python -m torch.distributed.run --nproc_per_node=2 examples/references/own_loop.py
"""

import sys
from pathlib import Path

import torch
from torch import distributed, nn

sys.path.append(str(Path(__file__).resolve().parents[1] / "local_sgd"))

from distributed_optimization import get_distributed_optimizer

distributed.init_process_group("gloo")
rank = distributed.get_rank()
world_size = distributed.get_world_size()
torch.manual_seed(rank)  # different initial weights and samples on each rank
model = nn.Linear(4, 1)
local_optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, weight_decay=1e-4)
arg_dict = {"local_steps": 4, "initial_steps": 8, "initial_step_method": "single_process"}
optimizer = get_distributed_optimizer("local_sgd", local_optimizer, rank, world_size, None, arg_dict)

criterion = nn.MSELoss()
for _ in range(8 + 4 * 10):
    images = torch.randn(16, 4)
    loss = criterion(model(images), images.sum(1, keepdim=True))
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()

weights = [torch.empty_like(model.weight) for _ in range(world_size)]
distributed.all_gather(weights, model.weight.detach())
if not all(torch.allclose(weights[0], each) for each in weights):
    sys.exit(f"process {rank}: the weights differ: {weights}")
if rank == 0:
    print(f"loss {loss.item():.4f}, the same weights on {world_size} processes")
distributed.destroy_process_group()
