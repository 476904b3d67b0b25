"""A model that the program has compiled trains on several stages, compiled by block with the program's backend."""

import pytest
import torch

import heturun
from tests.conftest import thorough
from tests.helpers.log_capture import logged_lines
from tests.helpers.plugins.scenarios import is_first_rank, scenario
from tests.integration.test_loss_kinds import BATCH, DATA, SAMPLES, batches, loss_of, network, plain_loop


@thorough
@scenario("2x1")
@pytest.mark.parametrize(
    ("how", "pipeline"), [("wrapped", "1f1b"), ("in place", "1f1b"), ("the loss", "1f1b"), ("wrapped", "zb-h1")]
)
def test_a_compiled_model_makes_the_updates_of_a_plain_loop(how, pipeline):
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    model = network()
    loss = loss_of("tokens")
    if how == "wrapped":
        model = torch.compile(model, backend=backend)
    elif how == "in place":
        model.compile(backend=backend)
    else:
        loss = torch.compile(loss, backend=backend)
    options = {"batch_size": BATCH, "sampler": range(SAMPLES), "pipeline": pipeline, "argv": ["--no-plots"]}
    with logged_lines() as lines:
        result = heturun.fit(model, DATA, loss=loss, optimizer=torch.optim.SGD(model.parameters(), 0.1), **options)
    assert bool(graphs) == (pipeline == "1f1b")
    said = "compiled again block by block" if pipeline == "1f1b" else "runs uncompiled"
    assert sum(said in line for line in lines) == is_first_rank()
    if result.is_main:
        weights = {name.removeprefix("_orig_mod."): value for name, value in result.weights.items()}
        torch.testing.assert_close(weights, plain_loop(loss_of("tokens"), zip(batches()))[0])
