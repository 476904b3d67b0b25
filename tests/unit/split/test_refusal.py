"""A refusal is made of an error's problem and remedy, whatever their texts contain."""

import pickle

from pipeline.errors import UserError
from pipeline.models.replay.errors import CannotCut
from pipeline.split.refusal import Refusal, reason_of


def test_a_refusal_leaves_out_the_remedy_that_only_fit_offers():
    error = CannotCut("it takes another path at `a(); b()`", "call the same layers", "give blocks")
    assert str(error) == "it takes another path at `a(); b()`; call the same layers, or give blocks"
    assert str(Refusal.of(error)) == "--split: it takes another path at `a(); b()`; call the same layers"


def test_a_refusal_keeps_its_parts_on_its_way_to_the_program():
    refused = Refusal.of(UserError("it reads `a; b`", remedy="return it"))
    for arrived in (Refusal(*refused.args), Refusal.of(refused), pickle.loads(pickle.dumps(refused))):
        assert str(arrived) == "--split: it reads `a; b`; return it"
        assert reason_of(arrived) == "it reads `a; b`"
