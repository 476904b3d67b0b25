"""The layout of data parallelism without the slow GPU of these cluster files."""

from pipeline.placement import rgpu

_all = [rgpu(host, index) for host in ("w0", "w1") for index in range(8)]
without_first = [_all[1:]]
