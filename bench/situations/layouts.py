"""The baseline's layouts without the slow GPU of these cluster files."""

from pipeline.placement import rgpu

_all = [rgpu(host, index) for host in ("w0", "w1") for index in range(8)]
without_first = [_all[1:]]
# The other three pipelines of device_list.py's across_hosts.
without_first_pipeline = [_all[first + 1 : first + 4] for first in (0, 4, 8, 12)]
