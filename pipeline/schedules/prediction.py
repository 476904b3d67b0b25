"""Which of the rules in `stage/weight_prediction.py` a PipeDream worker can use, and what that rule costs."""

from pipeline.schedules.pipedream import pipedream_window
from pipeline.schedules.pipeline_spec import PipelineSpec

# The time of a prediction over that of a fused AdamW step, by their passes over memory. That step makes 7.
# A trial step also copies the weights and both moments (6), takes the gradient's norm and a scaled copy (3), and checks
# that the result is finite (5).
TRIAL_STEP_COST = 21 / 7
# The last-step rule makes 5 to record a step, and 6 to extrapolate two.
LAST_STEP_COST = 11 / 7


def has_gradients_to_predict(worker: int, spec: PipelineSpec) -> bool:
    """Return whether some of an update's gradients are back when a predicting worker starts the next update's batches.

    >>> spec = PipelineSpec(stages=4, extra_in_flight=2, accumulate=4, predicts_weights=True)
    >>> [has_gradients_to_predict(worker, spec) for worker in range(4)]
    [False, True, True, False]
    """
    return spec.predicts_weights_on(worker) and pipedream_window(worker, spec) <= spec.accumulate


def records_two_steps(worker: int, spec: PipelineSpec, *, may_try_step: bool = True) -> bool:
    """Return whether a worker predicts by the last-step rule, whose second-order term takes a further weight copy.

    Args:
        may_try_step: whether the optimiser and the synchroniser allow a trial step.
    """
    return spec.predicts_weights_on(worker) and not (may_try_step and has_gradients_to_predict(worker, spec))


def prediction_cost(worker: int, spec: PipelineSpec) -> float:
    """Return the time in which a worker predicts its weights once, as a multiple of its optimiser's step."""
    if not spec.predicts_weights_on(worker):
        return 0.0
    return TRIAL_STEP_COST if has_gradients_to_predict(worker, spec) else LAST_STEP_COST
