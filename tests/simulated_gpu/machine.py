"""The properties of the simulated machine."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Machine:
    """The GPUs of the simulated machine, and how strictly they behave.
    Attributes:
        gpus: the number of devices.
        lazy_loading: the first launch of each kernel waits for the whole device, whatever CUDA_MODULE_LOADING says.
        serial_nccl: the NCCL operations of a device run one at a time in launch order, even on different
            communicators. NCCL does not promise more.
        patience_s: a host that waits this long for an NCCL operation is reported as deadlocked.
    """

    gpus: int = 8
    lazy_loading: bool = True
    serial_nccl: bool = False
    patience_s: float = 30.0

    def install(self) -> None:
        """Make torch see this machine's GPUs, before the first backward pass and before any thread is started."""
        from tests.simulated_gpu import patches  # it may not import under a torch that is not supported

        patches.install(self)


DEFAULT = Machine()
current = DEFAULT  # set by `install`
