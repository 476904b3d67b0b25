"""Config of simulated heterogeneity: stragglers, slow links and emulated devices."""

from dataclasses import dataclass
from typing import override

from pipeline.core.config.base import Config
from pipeline.core.options.flags import flag
from pipeline.core.options.needs import Need
from pipeline.hetero.emulator.spec import names_profile, parse_emulate
from pipeline.hetero.parse import parse_profile


@dataclass(frozen=True, kw_only=True)
class HeteroConfig(Config):
    """Injected slowdowns and emulated compute. Only the syntax is checked; files are read when training starts."""

    hetero: str | None = flag(
        None,
        "simulate stragglers: a delay in seconds, a preset NAME[:scale=X], a profile KIND:ARGS, or FILE.yml",
        group="simulated heterogeneity",
        metavar="PROFILE",
        path=True,
    )
    emulate: str | None = flag(
        None,
        "sleep instead of computing: FORWARD_MS,BACKWARD_MS[,PARAMETERS_MB] per block, or a profile FILE.json with "
        "each block's times and sizes",
        metavar="TIMES",
        path=True,
    )
    emulate_blocks: int | None = flag(
        None,
        "number of blocks in the emulated model, each as specified by --emulate (default: one per stage)",
        ge=1,
        needs=(
            Need.given("emulate", "--emulate-blocks needs --emulate FORWARD_MS,BACKWARD_MS, the times of one block"),
        ),
    )

    @override
    def __post_init__(self) -> None:
        super().__post_init__()
        if self.hetero is not None:
            parse_profile(self.hetero)
        if self.emulate is not None and not self.emulates_profile:
            parse_emulate(self.emulate)

    @property
    def emulates_profile(self) -> bool:
        """Whether --emulate names a profile, whose blocks differ from each other."""
        return names_profile(self.emulate)
