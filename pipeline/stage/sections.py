"""The parameters and buffers of a worker, divided into its sections (`core/sections.py`)."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from pipeline.core.sections import Section
from pipeline.stage.stage import Stage
from pipeline.stage.state_dict import Home, Modules, averaged_homes, find_homes
from pipeline.stage.weights import parameter_refs


@dataclass(frozen=True)
class StageSection:
    """What a worker holds of one section: the same names, in the same order, in every pipeline.

    Attributes:
        modules: (prefix, module) of each of the section's blocks.
        slots: the section's trained parameters, as consecutive numbers in `stage.weights.slots`. A tied parameter
            belongs to the section of the first block that uses it.
        statistics: the running means and variances of the section's norm layers.
        foreign: the names in `stage.state.homes()` that only the worker's other sections have.
    """

    stage: Stage
    section: Section
    modules: Modules
    slots: tuple[int, ...]
    statistics: tuple[Home, ...]
    foreign: frozenset[str]

    def homes(self) -> dict[str, Home]:
        """Return this section's part of the stage's homes. State outside all blocks is in every worker and section."""
        return {name: home for name, home in self.stage.state.homes().items() if name not in self.foreign}

    def select(self, names: Iterable[str]) -> list[str]:
        """Filter the names of a worker's state (`train/saving/stateful.py`): drop names that only other sections have.

        A frozen tied weight is in every section that uses it, since its copies are never sent within a pipeline.
        """
        slot_of = self.stage.weights.slot_of
        section_ids = {id(parameter) for _, _, parameter in parameter_refs(self.modules)}
        keeps = {name: id(parameter) in section_ids for name, _, parameter in parameter_refs(self.stage.modules)}
        keeps |= {name: slot in self.slots for name, slot in slot_of.items()}
        keeps |= {name.removeprefix("model."): name not in self.foreign for name in self.stage.state.homes()}

        def is_kept(path: str) -> bool:  # a parameter's state is named after the parameter, followed by a key
            return keeps[path] if path in keeps else not path or is_kept(path.rpartition(".")[0])

        return [name for name in names if is_kept(name.partition(".")[2])]

    def describe(self) -> list[str]:
        """Return a line for each parameter and statistic; replicas can only be combined if all lines agree."""
        slots = self.stage.weights.slots
        names = {home: name for name, home in find_homes(self.modules).items()}
        lines = [
            f"{layout.name} of shape {tuple(layout.shape)}, strides {layout.stride}, {layout.dtype}"
            for layout in (slots[slot] for slot in self.slots)
        ]
        buffers = ((names[home], home.buffer) for home in self.statistics)
        return lines + [f"{name} of shape {tuple(buffer.shape)}" for name, buffer in buffers if buffer is not None]


def split_stage(stage: Stage, sections: Sequence[Section]) -> tuple[StageSection, ...]:
    """Divide a worker's stage into the sections that it holds."""
    blocks = {block.index: (block.prefix, block.module) for chunk in stage.chunks for block in chunk.blocks}
    slot_of = stage.weights.slot_of
    all_homes = find_homes(stage.modules)
    section_of = {block: section.number for section in sections for block in section.blocks}
    owners: dict[int | Home, int] = {}  # slot or statistic -> the section of its first block
    for index, block in blocks.items():
        slots = [slot_of[name] for name, _, _ in parameter_refs([block]) if name in slot_of]
        for slot in slots:
            owners.setdefault(slot, section_of[index])
        for home in averaged_homes([block]):
            owners.setdefault(home, section_of[index])
    parts = []
    for section in sections:
        modules = [blocks[index] for index in section.blocks]
        members = [member for member, number in owners.items() if number == section.number]
        foreign = frozenset(f"model.{name}" for name in all_homes.keys() - find_homes(modules).keys())
        statistics = tuple(member for member in members if isinstance(member, Home))
        slots = sorted(member for member in members if isinstance(member, int))
        parts.append(StageSection(stage, section, modules, tuple(slots), statistics, foreign))
    return tuple(parts)
