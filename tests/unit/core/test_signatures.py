"""A program may annotate its functions with names that only type checkers import."""

import torch
from torch import nn

import heturun
from pipeline.models.boundary import _signature

PROGRAM = """
class Net(nn.Linear):
    def forward(self, inputs: Tensor) -> Tensor:
        return super().forward(inputs)

def loss(model: Module, batch: Batch) -> Tensor:
    return nn.functional.mse_loss(model(batch[0]), batch[1])
"""


def test_a_model_and_a_loss_with_undefined_annotations_train_like_a_plain_loop(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = {"nn": nn, "__name__": __name__}
    exec(PROGRAM, names)
    model = names["Net"](3, 2)
    plain = nn.Linear(3, 2)
    plain.load_state_dict(model.state_dict())
    data = torch.randn(8, 3), torch.randn(8, 2)
    assert _signature(model) == (1, True)

    nn.functional.mse_loss(plain(data[0]), data[1]).backward()
    torch.optim.SGD(plain.parameters(), 0.1).step()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    result = heturun.fit(model, data, loss=names["loss"], optimizer=optimizer, batch_size=8, no_plots=True)
    torch.testing.assert_close(dict(result.weights), dict(plain.state_dict()))
