"""Check at start-up that all pipelines have the same tensors in each section.

Buffers of equal length but different content would otherwise be averaged without any error.
"""

import hashlib
from collections.abc import Sequence
from itertools import zip_longest
from typing import Annotated, Any, NamedTuple

from pipeline.core.agreement import Fold
from pipeline.errors import UserError
from pipeline.replicas.collectives import Collectives
from pipeline.stage.sections import StageSection

REMEDY = "build the same model, with the same frozen parameters, on all ranks"
MAX_LINES = 200  # most lines of a section's description in one message


class _SectionLayouts(NamedTuple):
    digests: Annotated[dict[str, str | None], Fold.SAME]  # section -> digest; None if the pipelines differ


def check_sections(sections: Sequence[StageSection], collectives: Collectives) -> None:
    """Compare this worker's sections with the other pipelines' sections; all ranks call it.

    Raises:
        UserError: on all ranks, if names, shapes, strides or types differ; on a late joiner alone, if its own differ.
    """
    descriptions = {str(part.section.number): part.describe() for part in sections}
    local_digests: dict[str, str | None] = {}
    for number, lines in descriptions.items():
        text = "\n".join(lines)
        local_digests[number] = hashlib.sha256(text.encode()).hexdigest()[:16]

    job_digests = {}
    if not collectives.joined_late:
        job_digests = collectives.agree(_SectionLayouts(local_digests), patient=True).digests
    job_digests = collectives.broadcast_from_zero(job_digests)  # for ranks that join later

    if collectives.joined_late:
        for number, digest in local_digests.items():
            if number in job_digests and digest != job_digests[number]:
                raise UserError(
                    f"this pipeline's tensors differ from the running job's in section {number} of the model; {REMEDY}"
                )
        return

    differing = [number for number, digest in job_digests.items() if digest is None]
    if not differing:
        return
    # Only now are the descriptions themselves sent, so that the error can name a tensor.
    number = differing[0]
    local_report = None
    if number in descriptions:
        local_report = [collectives.world.pipeline, descriptions[number][:MAX_LINES]]
    gathered = collectives.gather_to_zero(local_report) or ()
    reports = [report for report in gathered if report]
    difference = collectives.broadcast_from_zero(_first_difference(reports))
    raise UserError(f"the pipelines differ in section {number}{difference}; {REMEDY}")


def _first_difference(pipelines: Sequence[Any]) -> str:
    """Describe the first line in which a [pipeline, lines] entry differs from the first entry; "" if none does."""
    if not pipelines:
        return ""
    first_pipeline, first_lines = pipelines[0]
    for pipeline, lines in pipelines[1:]:
        for expected, actual in zip_longest(first_lines, lines, fillvalue="nothing more"):
            if expected != actual:
                return f": pipeline {first_pipeline} has {expected}, and pipeline {pipeline} has {actual}"
    return ""
