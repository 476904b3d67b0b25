"""Measure the link from another host's service, over an ordinary connection to it.

Each timing is the minimum over a few requests, so other load on the hosts hardly affects it.
"""

from time import perf_counter

from heturun.replan.host import requests
from heturun.replan.host.assignment import number
from pipeline.cluster.secure import channel as wire

FILLER = "filler"  # type of the request for filler bytes
FRAME_BYTES = 64 << 10
FRAMES = (1, 4, 16, 64)  # frames per reply, tried in this order
REPEATS = 3
# A reply that takes ENOUGH_S plus ENOUGH_ROUND_TRIPS round trips is long enough to measure the bandwidth.
ENOUGH_S = 0.05
ENOUGH_ROUND_TRIPS = 4


def send_filler(message: wire.ControlMessage, channel: wire.Channel) -> wire.ControlMessage:
    """Answer a `FILLER` request."""
    for _ in range(number(message["frames"], FRAMES[-1])):
        channel.send_bytes(bytes(FRAME_BYTES))
    return {}


def measure_link(channel: wire.Channel) -> tuple[float, float]:
    """Return the latency in seconds and the bytes per second; raises `OSError`."""
    round_trip_s = _answer_s(channel, 0)
    for frames in FRAMES:
        if (seconds := _answer_s(channel, frames) - round_trip_s) >= ENOUGH_S + ENOUGH_ROUND_TRIPS * round_trip_s:
            break
    return round_trip_s / 2, frames * FRAME_BYTES / max(seconds, 1e-6)


def _answer_s(channel: wire.Channel, frames: int) -> float:
    times = []
    for _ in range(REPEATS):
        started = perf_counter()
        channel.send({"type": FILLER, "frames": frames})
        if not all(channel.receive_bytes() for _ in range(frames)):
            raise ConnectionError("the host did not answer")
        requests.reply_from(channel)
        times.append(perf_counter() - started)
    return min(times)
