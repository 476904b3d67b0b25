"""Stock DDP with heturun's sampler, and the hook as `--ddp --compressor int8` registers it, against a plain loop."""

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import override

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed import PrefixStore  # type: ignore[attr-defined]
from torch.utils.data import DataLoader, TensorDataset

from pipeline.api.ddp_automatic import AutomaticHooks
from pipeline.api.ddp_sampler import ShareSampler
from pipeline.api.ddp_wrappers import when_wrapping
from pipeline.core.all_reduce_codecs import PRETEND_HOSTS
from pipeline.frontend.job import join_job
from pipeline.frontend.options import resolve_options
from pipeline.selfcheck.experiment import (
    BATCH_SIZE,
    LEARNING_RATE,
    STEPS,
    Experiment,
    Outcome,
    trained_weights,
    updates_between,
)
from pipeline.torch_internals import private

WIDTH = 192  # large enough that the square matrices are sent as int8, while the small head is sent exactly
CLASSES = 4
LARGEST_SHARE = 0.3  # most bytes sent between hosts, as a fraction of an exact all-reduce's
SAVING = "the bytes that compression saves"


class DdpHook(Experiment):
    """DDP with the hook, on at least two real or pretended hosts; even ranks have a three times larger batch."""

    @override
    def reference(self) -> Outcome:
        model = self._build()
        updates = self._train(model, model, DataLoader(self._data(), sum(self._shares)))
        return Outcome(updates, {SAVING: torch.tensor(1.0)})

    @override
    def run(self) -> Outcome:
        with self._process_group() as hosts:
            model = self._build()
            data = self._data()
            sampler = ShareSampler(data, self._shares, shuffle=False)
            with when_wrapping(AutomaticHooks().watch):  # the ranks connect in DDP's constructor
                ddp = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
            updates = self._train(model, ddp, DataLoader(data, sampler.batch_size, sampler=sampler), sampler)
        # PRETEND_HOSTS splits at most one real host in two, so at most `hosts` + 1 hosts exchange gradients.
        exact_bytes = STEPS * 2 * hosts * sum(parameter.nbytes for parameter in model.parameters())
        sent_bytes = sum(state.bytes_between_hosts for _, state in private(ddp, "_comm_hooks"))
        is_compressed = 0 < sent_bytes <= LARGEST_SHARE * exact_bytes
        return Outcome(updates, {SAVING: torch.tensor(float(is_compressed))})

    @property
    def _shares(self) -> list[int]:
        return [BATCH_SIZE if rank % 2 else 3 * BATCH_SIZE for rank in range(self.num_pipelines)]

    @contextmanager
    def _process_group(self) -> Iterator[int]:
        """Rendezvous like the other scenarios, and make a DDP program's process group. Yield the number of hosts."""
        world = join_job(resolve_options({}, []))
        world.connect()
        dist.barrier()
        dist.destroy_process_group()
        dist.init_process_group(
            "nccl" if world.uses_nccl else "gloo",
            store=PrefixStore("ddp", world.store),
            rank=world.rank,
            world_size=world.size,
            timeout=timedelta(seconds=world.timeout_s),
        )
        os.environ[PRETEND_HOSTS] = "2"
        try:
            yield len({place.host for place in world.places})
        finally:
            del os.environ[PRETEND_HOSTS]
        world.close()

    def _build(self) -> nn.Module:
        torch.manual_seed(0)
        layers = [nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, CLASSES)]
        return nn.Sequential(*layers).to(self.device)

    def _data(self) -> TensorDataset:
        inputs = torch.randn(STEPS * sum(self._shares), WIDTH, generator=torch.Generator().manual_seed(0))
        return TensorDataset(inputs, inputs[:, :CLASSES].argmax(dim=1))

    def _train(
        self,
        model: nn.Module,
        wrapped: nn.Module,
        batches: Iterable[Sequence[Tensor]],
        sampler: ShareSampler | None = None,
    ) -> dict[str, Tensor]:
        """Train the model, and return the change of each weight."""
        initial = trained_weights(model)
        optimizer = torch.optim.SGD(model.parameters(), LEARNING_RATE)
        for inputs, labels in batches:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(wrapped(inputs.to(self.device)), labels.to(self.device))
            if sampler is not None:
                loss = sampler.weigh(loss, len(labels))
            torch.autograd.backward(loss)
            optimizer.step()
        return updates_between(initial, trained_weights(model))
