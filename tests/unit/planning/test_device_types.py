"""Which of a profile's measurements stands for which device of a host."""

from pipeline.models.profile_file import BlockCost, Conditions, DeviceCosts, profile_of
from pipeline.placement import AvailableDevice, Placement, rcpu, rgpu
from pipeline.planning.device_types import costs_by_rank, kinds_of


def measured(name, seconds, memory_bytes, gpus=()):
    costs = (BlockCost("b0", seconds, seconds, 0, 0),)
    return DeviceCosts(Conditions("m", 8, "4", name, "float32"), costs, "w0", memory_bytes, gpus=gpus)


HOST = [measured("large", 1.0, 80, (0, 1, 3)), measured("small", 3.0, 16, (2,)), measured("cpu", 50.0, 500)]


def test_each_card_of_a_host_is_planned_with_its_own_times_and_memory():
    offers = [AvailableDevice(rcpu("w0", index)) for index in range(4)]
    kinds, devices = kinds_of(offers, HOST, batch=8, parts=[1])
    assert [kinds[kind].costs[1][0].forward_s for _, kind in devices] == [1.0, 1.0, 3.0, 1.0]
    assert [kinds[kind].memory_bytes for _, kind in devices] == [80, 80, 16, 80]


def test_a_layout_gets_the_costs_of_the_devices_that_it_names():
    layout = Placement.of_pipelines("mine", [[rgpu("w0", 2), rcpu("w0", 2)], [rgpu("w0", 3), rgpu("w1", 2)]])
    names = [costs.conditions.device for costs in costs_by_rank(layout, profile_of(HOST))]
    assert names == ["small", "cpu", "large", "large"]
