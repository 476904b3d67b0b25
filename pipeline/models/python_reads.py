"""Tell which code reads a tensor's values into Python, where they may decide which operators run next."""

import sys
from types import FrameType

from pipeline.torch_internals import module_call_code

NUMBER_READS = ("item", "__float__")
OTHER_READS = (
    *("__bool__", "__int__", "__index__", "__complex__", "__contains__", "__array__", "__dlpack__"),
    *("tolist", "numpy", "equal", "allclose", "is_nonzero"),
)
CHECKING = ("torch", "pipeline")  # packages that read values only to check their arguments
KNOWN_LIBRARIES = ("transformers", "peft", "bitsandbytes", "liger_kernel")


def calling_packages() -> tuple[str, str]:
    """In a `TorchFunctionMode`, return the package that calls the function, and the nearest that is not `CHECKING`."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code.co_name != "__torch_function__":
        frame = frame.f_back
    caller = ""
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if frame.f_code.co_name != "__torch_function__" and module not in ("torch.overrides", "torch._tensor"):
            package = module.partition(".")[0]
            caller = caller or package
            if package not in CHECKING:
                return caller, package
        frame = frame.f_back
    return caller, ""


def is_in_module() -> bool:
    """Whether this thread is inside the call of an `nn.Module`."""
    frame: FrameType | None = sys._getframe()
    code = module_call_code()
    while frame is not None and frame.f_code is not code:
        frame = frame.f_back
    return frame is not None
