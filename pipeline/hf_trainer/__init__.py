"""`heturun.Trainer`: the Trainer of transformers, whose steps run on the stages and pipelines of a job."""

from importlib.util import find_spec

from pipeline.errors import UserError
from pipeline.frontend.job import report_uncaught_errors

if find_spec("accelerate") is None:
    report_uncaught_errors()
    raise UserError(
        "heturun.Trainer needs accelerate, as transformers' Trainer does; pip install accelerate on every host"
    )
