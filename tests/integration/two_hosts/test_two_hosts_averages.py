"""A real job whose replicas combine within each of two hosts."""

import pytest

from tests.conftest import thorough
from tests.helpers.netns import two_hosts
from tests.integration.two_hosts.test_two_hosts import Launch

pytestmark = pytest.mark.forkable

ROUNDS = 16
LAYOUTS = """from pipeline.placement import rcpu
uneven = [[rcpu("w0", 0), rcpu("w0", 1), rcpu("w0", 2), rcpu("w1", 0)]]
"""
# The gradient does not depend on the weights, so the result does not depend on the order of the samples.
SCRIPT = f"""
import pathlib, torch, heturun

def sent_bytes():
    (line,) = (line for line in pathlib.Path("/proc/net/dev").read_text().splitlines() if "e0:" in line)
    return int(line.split(":")[1].split()[8])

torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(1500, 1000, bias=False))
weight = model[0].weight
samples = torch.randn(4 * {ROUNDS}, 1500)
expected = weight.detach() - 0.5 * samples.sum(0) / 1000 / 4
before = sent_bytes()
heturun.fit(
    model,
    torch.utils.data.TensorDataset(samples, torch.zeros(len(samples))),
    loss=lambda model, batch: model(batch[0]).mean(),
    optimizer=torch.optim.SGD(model.parameters(), lr=0.5),
    batch_size=1,
    epochs=1,
)
print("RESULT", float((weight.detach() - expected).abs().max()), (sent_bytes() - before) / weight.nbytes)
"""


@thorough
def test_three_replicas_and_one_average_equally_and_send_the_weights_once_a_round(tmp_path):
    with two_hosts() as net:
        launch = Launch(net, tmp_path)
        (tmp_path / "layouts.py").write_text(LAYOUTS)
        arguments = ("--pipeline", "dp", "--local-sgd", "--local-steps", "1")
        status, lines = launch.end(launch.start("ssh", SCRIPT, layout="uneven", arguments=arguments), within_s=280)
    results = [line.split()[-2:] for line in lines if "RESULT" in line]
    assert status == 0 and results, "\n".join(lines)
    for error, copies_sent in results:
        assert float(error) < 1e-6
        assert ROUNDS <= float(copies_sent) < ROUNDS + 4  # also the first weights, the final average and headers
