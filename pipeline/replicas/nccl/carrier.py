"""The carrier of `--replica-transport nccl`: tensors go from device to device, or over TCP where NCCL is unusable.

There is one communicator per pair of replicas and generation, so any group can be served. The caller must have no
pipeline transfer pending during a round, and must call from one thread. See `handshake.py` for the protocol.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor

from pipeline.core.peers import Peer
from pipeline.replicas.nccl.handshake import MakePair, NcclRound, PairKey, PairTable
from pipeline.replicas.p2p.communicator import Communicator
from pipeline.replicas.p2p.frames import ALIGNED, stream_id
from pipeline.replicas.p2p.slices import SlicedVector, part_of_slice
from pipeline.sync.comm_ops import Payload
from pipeline.transport.protocol import Layout, bytes_of, decode_layouts, dense, encode_layouts, layout_of


class NcclCarrier:
    """A `Carrier` for tensors on `device`.

    Args:
        p2p: carries the control messages, and the rounds that fall back.
        report: is called with the reason for the first fallback.
        unusable: why this replica cannot use NCCL; its peers fall back with it.
    """

    def __init__(
        self,
        p2p: Communicator,
        device: torch.device,
        make_pair: MakePair,
        *,
        report: Callable[[str], object],
        unusable: str = "",
    ) -> None:
        self._p2p = p2p
        self._device = device
        self._table = PairTable(make_pair, unusable)
        self._report = report
        self._reported = False

    def average(
        self,
        x: Tensor,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> Tensor:
        """Average over NCCL if all members can use it, and otherwise over TCP."""
        peers = [member for member in members if member != self._p2p.pipeline]
        if peers and generations is not None:
            content = [x.nbytes, str(x.dtype)] if x.device == self._device and x.dim() == 1 else None
            with self._round(round, peers, generations, part=part) as nccl:
                theirs, problems = nccl.hello(dict.fromkeys(peers, content), all_or_none=True)
                problem = next(filter(None, problems.values()), "")
                if not problem and content is not None and all(announced == content for announced in theirs.values()):
                    nccl.connect(peers)
                    mean = self._mean(nccl, x.detach().contiguous(), members)
                    good, problem = nccl.verdict(peers)
                    if len(good) == len(peers):
                        return mean
            self._note(problem)
        return self._p2p.average(x, members, round, part=part, generations=generations)

    def average_slices(
        self,
        vector: SlicedVector,
        members: Sequence[int],
        round: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> None:
        """Average one slice after another, so that the receive buffers on the device stay small."""
        for number, (x, result) in enumerate(zip(vector.inputs, vector.outputs, strict=True)):
            result.copy_(self.average(x, members, round, part=part_of_slice(part, number), generations=generations))

    def _mean(self, nccl: NcclRound, x: Tensor, members: Sequence[int]) -> Tensor:
        """Return the mean in a scratch buffer, which holds garbage unless the verdicts are good.

        Two members swap everything. Larger groups do a reduce-scatter and an all-gather; each member sums one chunk.
        """
        me = self._p2p.pipeline
        mean = torch.empty_like(x)
        whole = len(members) == 2
        chunks = dict(zip(members, [x, x] if whole else x.tensor_split(len(members)), strict=True))
        means = dict(zip(members, [mean, mean] if whole else mean.tensor_split(len(members)), strict=True))
        received = {peer: torch.empty_like(chunks[me]) for peer in members if peer != me}
        if nccl.transfer({peer: (bytes_of(chunks[peer]), bytes_of(into)) for peer, into in received.items()}):
            _mean_into([received.get(member, chunks[me]) for member in members], means[me])
            if not whole:
                nccl.transfer({peer: (bytes_of(means[me]), bytes_of(means[peer])) for peer in received})
        return mean

    def broadcast_from(
        self,
        x: Tensor,
        members: Sequence[int],
        round: int,
        root: int,
        *,
        part: int = 0,
        generations: Mapping[int, int] | None = None,
    ) -> Tensor:
        """Broadcast over TCP: it happens once in a run, and the loss of one receiver must not affect the others."""
        return self._p2p.broadcast_from(x, members, round, root, part=part, generations=generations)

    def exchange(
        self,
        payloads: Mapping[Peer, Payload],
        stream: str,
        number: int | None = None,
        *,
        generations: Mapping[int, int] | None = None,
    ) -> Mapping[Peer, Payload | None]:
        """Exchange payloads; each pair chooses NCCL or TCP. Host tensors go over TCP, and arrive on the host."""
        if number is None or generations is None:
            return self._p2p.exchange(payloads, stream, number, generations=generations)
        here = {peer: [tensor.device == self._device for tensor in payload] for peer, payload in payloads.items()}
        outgoing = {peer: [dense(t) for t in payload if t.device == self._device] for peer, payload in payloads.items()}
        contents = {peer: [here[peer], encode_layouts(tuple(map(layout_of, outgoing[peer])))] for peer in payloads}
        with self._round(number, list(payloads), generations, stream=stream_id(stream)) as nccl:
            theirs, problems = nccl.hello(contents, all_or_none=False)
            peers = [peer for peer in payloads if not problems[peer]]
            nccl.connect(peers)
            incoming = {peer: _allocate(decode_layouts(theirs[peer][1]), self._device) for peer in peers}
            nccl.transfer({peer: (_packed(outgoing[peer], self._device), incoming[peer][0]) for peer in peers})
            good, problem = nccl.verdict(peers)
        self._note(next(filter(None, problems.values()), problem))
        rest = {
            peer: tuple(t for t in payload if peer not in good or t.device != self._device)
            for peer, payload in payloads.items()
            if peer not in good or not all(here[peer]) or not all(theirs[peer][0])
        }
        answers = dict(self._p2p.exchange(rest, stream, number, generations=generations)) if rest else {}
        for peer in good:
            on_device = iter(incoming[peer][1])
            on_host = iter(answers.get(peer) or ())
            answers[peer] = tuple(next(on_device if flag else on_host) for flag in theirs[peer][0])
        return {peer: answers[peer] for peer in payloads}

    def close(self) -> None:
        """Release all communicators; none has work pending between rounds."""
        self._table.abort([key.peer for key in self._table.held])

    @contextmanager
    def _round(
        self, number: int, peers: Sequence[int], generations: Mapping[int, int], *, part: int = 0, stream: int = 0
    ) -> Iterator[NcclRound]:
        """Open a round. If it breaks, the communicators with all its peers are aborted; a later round rebuilds them."""
        me = self._p2p.pipeline
        keys = {peer: PairKey(peer, generations.get(peer, 0), generations.get(me, 0)) for peer in peers}
        nccl = None
        try:
            with self._p2p.open_round(number, sorted((me, *peers)), generations, stream) as tcp_round:
                yield (nccl := NcclRound(self._p2p, tcp_round, self._table, keys, part))
        except BaseException:
            if nccl is not None and nccl.launched:
                self._table.abort(peers)
            raise

    def _note(self, problem: str) -> None:
        if problem and not self._reported:
            self._reported = True
            self._report(problem)


def _mean_into(parts: Sequence[Tensor], result: Tensor) -> None:
    """Compute the same bits as `allreduce.mean_of`. The divisor is a tensor: CUDA multiplies by a scalar's inverse."""
    wide = result.dtype if result.dtype.itemsize >= 4 else torch.float32
    total = result if result.dtype == wide else torch.empty_like(result, dtype=wide)
    total.copy_(parts[0])
    for part in parts[1:]:
        total += part
    total /= torch.full((), len(parts), dtype=wide, device=result.device)
    if total is not result:
        result.copy_(total)


def _allocate(layouts: Sequence[Layout], device: torch.device) -> tuple[Tensor, list[Tensor]]:
    """Return one buffer of bytes, and views of it with these layouts at aligned offsets."""
    starts = []
    end = 0
    for layout in layouts:
        starts.append(end + -end % ALIGNED)
        end = starts[-1] + layout.nbytes
    memory = torch.empty(end, dtype=torch.uint8, device=device)
    return memory, [
        memory[start : start + layout.nbytes].view(layout.dtype).as_strided(layout.shape, layout.stride)
        for start, layout in zip(starts, layouts, strict=True)
    ]


def _packed(tensors: Sequence[Tensor], device: torch.device) -> Tensor:
    """Return dense tensors as one buffer that is laid out like `_allocate`'s."""
    if len(tensors) == 1:
        return bytes_of(tensors[0])
    memory, views = _allocate([layout_of(tensor) for tensor in tensors], device)
    for view, tensor in zip(views, tensors, strict=True):
        view.copy_(tensor.detach())
    return memory
