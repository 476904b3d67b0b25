"""What was asked stays apart from what was decided: only start-up decides, and later code reads its plan."""

import ast
from collections.abc import Callable
from functools import cache
from pathlib import Path

import pytest

LIBRARY = Path(__file__).resolve().parents[2] / "pipeline"
RUN = (
    "api",
    "checkpointing",
    "export",
    "frontend",
    "unchanged",
    "hf_trainer",
    "replan",
    "replicas",
    "report",
    "stage",
    "stepped",
    "train",
)
AFTER_STARTUP = ("train/loop", "train/saving", "train/evaluation", "hf_trainer/updates.py")
DERIVES_SETTINGS = {
    "train/decisions.py:_in_effect": "the one place that combines what was asked with what was decided",
    "train/lr/schedules.py:with_scaled_lr": "an argument for the learning rate's schedule, which nobody keeps",
    "train/choices/speed_advice.py:predicted_gains": "candidates whose speed is only printed",
    "train/choices/overlap.py:with_overlap": "candidates whose time or memory is estimated",
    "train/choices/prediction.py:with_prediction": "the same",
    "train/choices/graphs.py:predicted_gain": "the same",
    "train/choices/graphs.py:fit_in_memory": "the same",
    "train/prediction_rules.py:changes_gradients": "asks what the synchroniser would do without teams",
    "api/loop.py:_follow_loader": "a DataLoader's num_workers is a request of the user",
}
BATCH_OPTIONS = {
    *("batch_size", "batch_sizes", "batch_size_of", "global_batch_size", "nominal_batch_sizes", "unequal_batches"),
    *("microbatches", "microbatches_of", "microbatch_counts", "nominal_microbatches", "num_microbatches"),
}


def is_settings(node: ast.AST) -> bool:
    return ast.unparse(node).endswith(("settings", ".asked", ".reported", ".before_startup"))


def rewrites_settings(node: ast.AST) -> bool:
    if not isinstance(node, ast.Call) or not node.args:
        return False
    if ast.unparse(node.func) not in ("replace", "dataclasses.replace", "object.__setattr__"):
        return False
    return is_settings(node.args[0]) or any(keyword.arg in ("settings", "asked") for keyword in node.keywords)


def reads_batch_option(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and node.attr in BATCH_OPTIONS and is_settings(node.value)


def decides(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and ast.unparse(node.func).endswith(("decisions.add", "Decisions"))


@cache
def functions_in(path: Path) -> list[ast.FunctionDef]:
    return [node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.FunctionDef)]


def functions_that(matches: Callable[[ast.AST], bool], places: tuple[str, ...]) -> set[str]:
    names = set()
    for place in places:
        for path in list((LIBRARY / place).rglob("*.py")) or [LIBRARY / place]:
            for function in functions_in(path):
                if any(map(matches, ast.walk(function))):
                    names.add(f"{path.relative_to(LIBRARY)}:{function.name}")
    return names


def test_no_code_of_a_run_records_a_decision_by_rewriting_settings():
    assert functions_that(rewrites_settings, RUN) == DERIVES_SETTINGS.keys(), "return the value to `Decisions.add`"


def test_the_loops_read_the_batch_from_the_plan():
    assert not functions_that(reads_batch_option, AFTER_STARTUP), "read `RunPlan.batch`"


def test_the_loops_decide_no_option():
    assert not functions_that(decides, AFTER_STARTUP), "decide it in train/startup.py"


@pytest.mark.parametrize(
    ("rule", "code"),
    [
        (rewrites_settings, "replace(worker.settings, microbatches=2)"),
        (rewrites_settings, "dataclasses.replace(plan, settings=other)"),
        (reads_batch_option, "self._settings.num_microbatches"),
        (decides, "self.plan.decisions.add(epochs=1)"),
    ],
)
def test_each_rule_recognises_what_it_forbids(rule, code):
    assert rule(ast.parse(code, mode="eval").body)
