"""The cost model of stages, the automatic partition and micro-batch count, and the search of `heturun plan`.

    cost_tables.py         the terms of the time model, for every possible stage
    balance.py             the partition of a given layout
    steady_time.py         the time of a pipeline that never flushes; `step_time.py` times a flushed batch
    packing.py, search.py  candidate layouts: unequal pipelines, and the rectangles of large clusters
    layout_time.py         the speed of a layout, which `sample_efficiency.py` turns into progress

All-reduce hides its exchange behind the last backward of an update, Streaming DiLoCo behind --overlap-steps, and a
blocking average not at all. Overlapped partial reduce and AD-PSGD add no wait, since no update waits for them.
A tied weight on two workers adds a transfer in each direction to every update.
"""
