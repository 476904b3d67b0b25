"""The votes and the clocks that all three loops share."""

from types import SimpleNamespace

from pipeline.core.agreement import decode_record, encode_record, fold_records
from pipeline.train.loop.session import SaveClock, Vote


def test_a_save_stays_due_until_it_is_made_but_asks_for_one_vote_only():
    time = SimpleNamespace(now=0.0)
    clock = SaveClock(lambda: time.now)
    clock.start(10.0)
    time.now = 9.0
    assert not clock.vote()

    time.now = 10.0
    assert clock.is_ringing
    assert clock.vote()
    assert not clock.is_ringing
    assert clock.vote()

    clock.pause()
    time.now = 100.0
    assert not clock.is_ringing
    clock.restart()
    time.now = 109.0
    assert not clock.vote()


def test_one_vote_carries_the_calls_wishes_signals_and_clocks_of_all_ranks():
    votes = [
        Vote(calls={"step": 1}, wishes=frozenset({"should_log"}), snapshot_due=True),
        Vote(calls={"step": 1}, signal=15, leaving=frozenset({1})),
        Vote(calls={"export": 1}, exports=frozenset({"tuned"})),
    ]
    assert decode_record(Vote, fold_records([encode_record(vote) for vote in votes])) == Vote(
        calls={"step": 2, "export": 1},
        exports=frozenset({"tuned"}),
        wishes=frozenset({"should_log"}),
        signal=15,
        leaving=frozenset({1}),
        snapshot_due=True,
    )
