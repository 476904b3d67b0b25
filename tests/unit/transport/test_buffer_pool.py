"""Receive buffers are reused, but never while anything refers to their memory."""

import gc
import weakref
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from pipeline.transport.buffer_pool import MAX_SLOTS, BufferPool, ReceiveSlot, SlotRing
from pipeline.transport.protocol import Layout, layout_of

LAYOUT = Layout(torch.float32, torch.Size([4, 8]), (8, 1))


def address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


def test_buffer_is_reused_after_its_tensor_is_freed() -> None:
    ring = SlotRing(LAYOUT)
    first = ring.take().fresh()
    where = address(first)
    assert address(ring.take().fresh()) != where
    del first
    assert {address(ring.take().fresh()) for _ in range(4)} >= {where}
    assert len(ring) == 2


def test_tensors_have_the_layout_of_the_ring() -> None:
    example = torch.empty(2, 3, 4, 5, dtype=torch.bfloat16).to(memory_format=torch.channels_last)
    slot = SlotRing(layout_of(example)).take()
    assert layout_of(slot.fresh()) == layout_of(example)
    assert slot.flat.dtype == torch.uint8 and slot.flat.shape == (example.nbytes,)
    slot.flat.fill_(0)
    assert not slot.fresh().float().any()


def saved_by_autograd(tensor: Tensor) -> Any:
    weight = torch.ones(8, 3, requires_grad=True)
    return (tensor @ weight).sum()


def requires_grad(tensor: Tensor) -> Any:
    return tensor.requires_grad_().exp()


HOLDERS: dict[str, Callable[[Tensor], Any]] = {
    "the tensor": lambda tensor: tensor,
    "a view": lambda tensor: tensor[1:2],
    "a detached copy": lambda tensor: tensor.detach(),
    "an iterator over rows": lambda tensor: tensor.unbind(),
    "another shape": lambda tensor: tensor.flatten(),
    "its array": lambda tensor: tensor.numpy(),
    "its storage": lambda tensor: tensor.untyped_storage(),
    "a graph that saved it": saved_by_autograd,
    "a graph through it": requires_grad,
    "a graph's leaf": lambda tensor: tensor.requires_grad_().view(-1) * 2,
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_buffer_is_not_reused_while_referenced(holder: str) -> None:
    ring = SlotRing(LAYOUT)
    slot = ring.take()
    where = address(slot.tensor)
    held = HOLDERS[holder](slot.fresh())
    assert not slot.idle
    assert all(address(ring.take().fresh()) != where for _ in range(3))
    del held
    gc.collect()
    assert slot.idle


def test_backward_releases_the_buffer_that_autograd_saved() -> None:
    slot = SlotRing(LAYOUT).take()
    loss = saved_by_autograd(slot.fresh())
    assert not slot.idle
    loss.backward()
    assert slot.idle


def test_gradients_are_correct_with_reused_buffers() -> None:
    """Three micro-batches are in flight at a time, as under 1F1B."""
    ring = SlotRing(LAYOUT)
    weight = torch.randn(8, 8, requires_grad=True)
    alive: list[tuple[Tensor, Tensor]] = []
    for number in range(20):
        slot = ring.take()
        slot.tensor.fill_(float(number))
        inputs = slot.fresh().requires_grad_()
        alive.append((inputs, (inputs @ weight).square().sum()))
        if len(alive) == 3:
            inputs, loss = alive.pop(0)
            (gradient,) = torch.autograd.grad(loss, weight)
            expected = 2 * inputs.detach().t() @ (inputs.detach() @ weight.detach())
            assert torch.equal(inputs.detach(), torch.full((4, 8), float(number - 2)))
            torch.testing.assert_close(gradient, expected)
            del inputs, loss
    assert len(ring) <= 4


def test_full_ring_evicts_its_oldest_slot() -> None:
    made: list[ReceiveSlot] = []
    given_up: list[ReceiveSlot] = []
    ring = SlotRing(LAYOUT, prepare=made.append, discard=given_up.append)
    kept = [ring.take().fresh() for _ in range(MAX_SLOTS + 5)]
    assert len({address(tensor) for tensor in kept}) == MAX_SLOTS + 5
    assert len(ring) == MAX_SLOTS and given_up == made[:5]
    ring.clear()
    assert len(ring) == 0 and len(given_up) == len(made)


def test_empty_tensor_gets_a_slot() -> None:
    slot = SlotRing(Layout(torch.int64, torch.Size([0, 3]), (3, 1))).take()
    assert slot.fresh().shape == (0, 3) and slot.flat.shape == (0,)


def test_pool_memory_stays_bounded_across_group_sizes() -> None:
    """Under partial reduce every group size has a different chunk size; the pool must not keep buffers for all."""
    memory = BufferPool()
    whole = 840 << 16
    handed = {}
    for members in range(2, 9):
        received = [memory.take(whole if members == 2 else whole // members) for _ in range(members - 1)]
        handed |= {weakref.ref(each.untyped_storage()): each.nbytes for each in (*received, memory.take(whole))}
        del received
    assert sum(nbytes for storage, nbytes in handed.items() if storage() is not None) <= 3.3 * whole
    memory.clear()
    assert all(storage() is None for storage in handed)
