"""All-reduce over the emulated link of `--hetero link:between=replicas`.

    backward    [ bucket 0 ][ bucket 1 ]
    link                    [ bucket 0 ...... ][ bucket 1 ...... ]
    thread                                     [ Gloo ]           [ Gloo ]

Gloo's collective follows the wait, so all replicas get a bucket when the slowest link has carried it. Under int8, a
bucket takes the link only when the previous bucket is decoded, as it does between real hosts.
"""

import time
from functools import partial

import torch
from torch import Tensor

from pipeline.core.replica_link import LinkQueue
from pipeline.replicas.all_reduce import BucketSpec, FlatMean, Mean, Timeout, Wait
from pipeline.replicas.background import ThreadRunner
from pipeline.replicas.buckets import flat_traffic


class PacedMean:
    """A `Mean` of replicas that each count as a host. `inner` runs on a thread, so it needs a group of its own."""

    def __init__(self, inner: Mean, link: LinkQueue, replicas: int, timeout: Timeout) -> None:
        self._inner = inner
        self._link = link
        self._hosts = [str(replica) for replica in range(replicas)]
        self._thread = ThreadRunner("the all-reduce over the link of --hetero", longest_s=3 * timeout.timeout_s)

    def start(self, bucket: Tensor, codec: str | None) -> Wait:
        stream = torch.cuda.current_stream(bucket.device) if bucket.is_cuda else None
        due = self._enqueue(bucket, codec) if isinstance(self._inner, FlatMean) else None
        return self._thread.start(partial(self._average, bucket, codec, stream, due)).result

    def _enqueue(self, bucket: Tensor, codec: str | None) -> float:
        """Put a bucket's traffic on the link, and return when it has passed."""
        traffic = flat_traffic(BucketSpec(bucket.numel(), bucket.dtype, codec), self._hosts, nccl=False)
        return time.monotonic() + self._link.enqueue(traffic.between_hosts)

    def _average(self, bucket: Tensor, codec: str | None, stream: torch.cuda.Stream | None, due: float | None) -> None:
        if stream is not None:
            torch.cuda.set_stream(stream)
        if due is None:
            due = self._enqueue(bucket, codec)
        time.sleep(max(0.0, due - time.monotonic()))
        wait = self._inner.start(bucket, codec)
        wait()

    def close(self) -> None:
        self._thread.close()
        self._inner.close()
