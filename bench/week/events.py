"""The faults of a week.

The rates are from Table 5 of "The Llama 3 Herd of Models" (arXiv 2407.21783): 419 unexpected interruptions of 16,384
GPUs in 54 days. Its 6 silent corruptions are left out. The paper gives no durations, so these are assumed.
"""

from math import exp, inf, log
from random import Random
from typing import NamedTuple

from pipeline.placement import Device, rgpu

HOUR_S = 3600.0
WEEK_S = 7 * 24 * HOUR_S
TIMEOUT_S = 300.0
GPUS = tuple(rgpu(host, index) for host in ("w0", "w1") for index in range(8))
STUDY_GPU_S = 16_384 * 54 * 24 * HOUR_S

# kind -> its count in the study, and its shortest and longest duration in seconds
KINDS = {
    # faulty GPU 148, HBM 72, SRAM 19, system processor 17, thermal 6
    "GPU error": (131, 0, 0),
    "GPU away": (105, 600, 24 * HOUR_S),
    "GPU gone": (26, inf, inf),
    # maintenance 32, SSD 3, power 3, chassis 2, I/O board 2, CPU 2, memory 2
    "host down": (46, 300, 4 * HOUR_S),
    # switch or cable 35, NIC 7
    "host cut off": (42, 5, 600),
    # software bug 54, dependency 2
    "exception": (14, 0, 0),
    "worker killed": (14, 0, 0),
    "all killed": (14, 0, 0),
    "loader killed": (14, 10, 10),
    # NCCL watchdog 7
    "all silent": (7, 5, TIMEOUT_S - 5),
    # not in the study
    "disk hangs": (7, 60, 2 * HOUR_S),
    "slow host joins": (7, inf, inf),
    "memory full": (7, 30, 1800),  # on one host, where the kernel kills every worker
    "leak": (7, 0, 0),  # all pipelines run out of memory together
    "data away": (7, 30, 1800),
    "disk late": (7, 30, 1800),  # after a reboot
    "checkpoints away": (7, 30, 1800),  # when all workers are killed
    "checkpoint damaged": (7, 0, 0),  # likewise
}
REBOOT_S = 300.0


class Event(NamedTuple):
    """A fault, which strikes `device`, its host or the whole job from `time` until `end`."""

    time: float
    kind: str
    device: Device
    end: float


def draw_week(seed: int, rates: float) -> tuple[Event, ...]:
    """Return a week's events in order, at `rates` times the study's. Durations are log-uniform."""
    random = Random(seed)
    events = []
    for kind, (count, shortest_s, longest_s) in KINDS.items():
        per_second = rates * count * len(GPUS) / STUDY_GPU_S
        time = random.expovariate(per_second)
        while time < WEEK_S:
            duration_s = shortest_s
            if longest_s > shortest_s:
                duration_s = exp(random.uniform(log(shortest_s), log(longest_s)))
            device = random.choice(GPUS)
            if kind == "disk late":
                events.append(Event(time, "host down", device, time + REBOOT_S))
                duration_s += REBOOT_S
            events.append(Event(time, kind, device, time + duration_s))
            time += random.expovariate(per_second)
    return tuple(sorted(events))
