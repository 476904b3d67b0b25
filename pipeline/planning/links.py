"""The speed of the link between two hosts: as profiled, as given by --bandwidth, or a default."""

from functools import cache, partial

from pipeline.models.profile_file import Profile
from pipeline.planning.problem import MessageTime

OTHER_HOSTS = "*"  # the far end of a relay's link
CLONE_SEPARATOR = "+"  # host w0+1 is a clone of w0
CPU = "cpu"  # the CPU's device name in profiles
INTRA_HOST_LINK = (1e-4, 2e9)  # default latency in seconds, and bytes per second
INTRA_HOST_GPU_LINK = (5e-5, 12e9)  # PCIe 3 with 16 lanes
INTER_HOST_LINK = (2e-4, 1.25e9)  # 10 Gbit/s


def profiled_host(host: str) -> str:
    """Return the profiled host that `host` is, or is a clone of."""
    return host.partition(CLONE_SEPARATOR)[0]


def is_of_gpus(profile: Profile) -> bool:
    """Return whether a profile's first device is a GPU."""
    return profile.conditions.device != CPU


def link_between(source: str, to: str, *, profile: Profile | None, bandwidth: float | None) -> tuple[float, float]:
    """Return a link's latency and bytes per second: from the profile, else `bandwidth`, else a default."""
    hosts = (profiled_host(source), profiled_host(to))
    known = source == to or hosts[0] != hosts[1]  # the profile has no link between a host and its clone
    link = profile.link(*hosts) if profile is not None and known else None
    if link is None and profile is not None and source == to:  # an unprofiled host gets a profiled host's link
        link = next((inside for inside in profile.links if inside.source == inside.target), None)
    if link is not None:
        largest_bytes = max(link.sizes[-1], 1 << 20)
        return link.seconds[0], largest_bytes / max(1e-9, link.time_s(largest_bytes) - link.seconds[0])
    if source == to:
        return INTRA_HOST_GPU_LINK if profile is not None and is_of_gpus(profile) else INTRA_HOST_LINK
    return INTER_HOST_LINK if bandwidth is None else (INTER_HOST_LINK[0], bandwidth)


def describe_guessed_links(profile: Profile, bandwidth: float | None) -> str:
    """Return a line on the speeds that are assumed for the links between GPUs; "" if any was measured or given."""
    if not is_of_gpus(profile) or profile.links or bandwidth is not None:
        return ""
    inside = INTRA_HOST_GPU_LINK[1] / 1e9
    between = INTER_HOST_LINK[1] * 8 / 1e9
    return (
        f"assuming {inside:g} GB/s between a host's GPUs and {between:g} Gbit/s between hosts; "
        "to use measured bandwidths, run heturun profile and pass its output as --profile"
    )


def occupied_links(source: str, to: str, relay_host: str | None) -> list[tuple[str, str]]:
    """Return the links that a transfer between two hosts shares with other transfers; each direction is a link.

    >>> occupied_links("a", "b", None), occupied_links("a", "b", "a"), occupied_links("a", "b", "r")
    ([('a', 'b')], [('a', '*')], [('*', 'r'), ('r', '*')])
    """
    if relay_host is None:
        return [(source, to)]
    links = []
    if source != relay_host:
        links.append((OTHER_HOSTS, relay_host))
    if to != relay_host:
        links.append((relay_host, OTHER_HOSTS))
    return links


def message_time(profile: Profile | None, bandwidth: float | None) -> MessageTime:
    """Return the planner's model of the links, from a profile and --bandwidth."""
    link = cache(partial(link_between, profile=profile, bandwidth=bandwidth))

    def message_s(source: str, to: str, num_bytes: float) -> float:
        latency_s, bytes_per_s = link(source, to)
        return latency_s + num_bytes / bytes_per_s

    return message_s
