"""Copies of a stage that keeps training, as taken for a joining replica: buffers reflect whole forwards only."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from unittest.mock import Mock

import torch
from torch import Tensor, nn

from pipeline.stage.stage import BlockModule, Chunk, Stage, StageOptions

OVERTAKE_S = 0.3  # time for a copy that fails to wait to finish first
SOON_S = 20.0


class Counted(nn.Module):
    """Counts its forwards in two buffers, before and after calling `between`."""

    before: Tensor
    after: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1))
        self.between = Mock()  # not plain state, which a recomputation would see as its forward did
        for name in ("before", "after"):
            self.register_buffer(name, torch.zeros(1))

    def forward(self, x: Tensor) -> Tensor:
        if self.training:
            self.before += 1
            self.between()
            self.after += 1
        return x * self.weight


def stage_of(module: nn.Module, **options: bool) -> Stage:
    return Stage(
        [Chunk([BlockModule(0, "block.", module)], window=2)],
        lambda groups: torch.optim.SGD(groups, lr=0.1),
        device=torch.device("cpu"),
        options=StageOptions(**options),
    )


def concurrent_copy(module: Counted, stage: Stage, act: Callable[[], object]) -> dict[str, Tensor]:
    """Return a copy that another thread requests in the middle of the forward that `act` causes."""
    copy: list[Future[dict[str, Tensor]]] = []
    copied = threading.Event()

    def take_copy() -> dict[str, Tensor]:
        taken = stage.state.copy_state(stage.state.model_state())
        copied.set()
        return taken

    def between() -> None:
        if not copy:
            copy.append(pool.submit(take_copy))
            copied.wait(OVERTAKE_S)

    with ThreadPoolExecutor(1) as pool:
        module.between.side_effect = between
        act()
        return copy[0].result(SOON_S)


def test_copy_waits_for_the_running_forward() -> None:
    module = Counted()
    stage = stage_of(module)
    stage.forward(0, (torch.ones(1),))
    copy = concurrent_copy(module, stage, lambda: stage.forward(1, (torch.ones(1),)))
    assert copy["model.block.before"] == copy["model.block.after"] == 2
    assert copy.keys() == stage.state.model_state().keys()


def test_copy_does_not_see_buffer_updates_of_a_recomputation() -> None:
    module = Counted()
    stage = stage_of(module, recompute=True)
    stage.forward(0, (torch.ones(1),))
    copy = concurrent_copy(module, stage, lambda: stage.backward(0, (torch.ones(1),)))
    assert copy["model.block.before"] == copy["model.block.after"] == 1


def test_forward_is_blocked_only_while_buffers_are_copied() -> None:
    module = Counted()
    stage = stage_of(module)
    live = stage.state.model_state()
    forwards: list[int] = []

    class Slow(dict[str, Tensor]):
        """A state dict that runs a whole forward while its weight is being read."""

        def items(self):  # type: ignore[no-untyped-def]
            for name, tensor in super().items():
                if name == "model.block.weight":
                    thread = threading.Thread(target=lambda: forwards.append(len(stage.forward(0, (torch.ones(1),)))))
                    thread.start()
                    thread.join(SOON_S)
                yield name, tensor

    copy = stage.state.copy_state(Slow(live))
    assert forwards == [1]
    assert copy["model.block.before"] == copy["model.block.after"] == 0
    assert module.before == 1


def test_copy_does_not_alias_the_stage() -> None:
    stage = stage_of(nn.BatchNorm2d(2))
    copy = stage.state.copy_state(stage.state.model_state())
    assert copy["model.block.num_batches_tracked"] == 0 and copy["model.block.num_batches_tracked"].shape == ()
    stage.forward(0, (torch.randn(4, 2, 3, 3),))
    assert stage.state.model_state()["model.block.num_batches_tracked"] == 1
    assert copy["model.block.num_batches_tracked"] == 0 and not copy["model.block.running_mean"].any()
