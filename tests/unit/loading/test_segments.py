"""Segments (ranges of global batch indices between sync points) and the mapping from batch index to update."""

from hypothesis import given
from hypothesis import strategies as st

from pipeline.loading.epochs import DataPosition, Segments, StepSchedule
from pipeline.loading.sampler import TrainSampler, epoch_order
from pipeline.schedules.pipeline_spec import PipelineSpec


def test_a_segment_per_epoch_holds_all_its_batches() -> None:
    step_schedule = StepSchedule(batches_per_epoch=4, epochs=2)
    segments = Segments(step_schedule=step_schedule, pipelines=3, global_batches_per_epoch=10)
    assert segments.sync_points == (4, 8)
    assert [segments.batch_indices(n) for n in range(2)] == [(0, 10), (10, 20)]


def test_a_run_of_a_trillion_epochs_starts_without_listing_them_and_can_be_cut_and_stopped() -> None:
    step_schedule = StepSchedule(batches_per_epoch=4, epochs=10**12)
    segments = Segments(step_schedule=step_schedule, pipelines=1, global_batches_per_epoch=4)
    assert segments.batch_indices(2) == (8, 12)
    segments.end_early(1, 5)
    segments.stop_before(4)
    assert segments.sync_points == (4, 5, 8, 12)


def test_checkpoints_split_an_epoch_at_the_same_steps_as_under_all_reduce() -> None:
    step_schedule = StepSchedule(batches_per_epoch=4, epochs=1, checkpoint_every=3)
    segments = Segments(step_schedule=step_schedule, pipelines=2, global_batches_per_epoch=8)
    assert segments.sync_points == (3, 4)
    assert [segments.batch_indices(n) for n in range(2)] == [(0, 6), (6, 8)]


def test_resumed_run_starts_at_the_first_unread_batch_index() -> None:
    step_schedule = StepSchedule(batches_per_epoch=4, epochs=2, start=4, made=4)
    assert Segments(
        step_schedule=step_schedule, pipelines=2, global_batches_per_epoch=8, first_batch_index=8
    ).batch_indices(0) == (8, 16)


@given(
    st.integers(1, 6), st.integers(1, 12), st.integers(1, 3), st.integers(1, 3), st.integers(0, 5), st.integers(0, 20)
)
def test_segments_cover_every_batch_index_once_and_updates_never_decrease(
    pipelines: int, batches: int, epochs: int, accumulate: int, every: int, extra: int
) -> None:
    step_schedule = StepSchedule(
        batches_per_epoch=batches, epochs=epochs, accumulate=accumulate, checkpoint_every=every
    )
    global_batches_per_epoch = max(1, pipelines * batches - extra % pipelines)
    segments = Segments(
        step_schedule=step_schedule, pipelines=pipelines, global_batches_per_epoch=global_batches_per_epoch
    )
    covered = [
        batch_index for n in range(len(segments.sync_points)) for batch_index in range(*segments.batch_indices(n))
    ]
    assert covered == list(range(epochs * global_batches_per_epoch))
    updates = [segments.update(batch_index) for batch_index in covered]
    assert updates == sorted(updates)
    assert updates[0] == 0 and updates[-1] == step_schedule.total_updates - 1


@given(
    st.integers(1, 4),
    st.integers(1, 4),
    st.integers(1, 3),
    st.integers(12, 60),
    st.integers(1, 3),
    st.integers(0, 30),
    st.integers(1, 2),
)
def test_resume_with_a_different_pipeline_count_reads_the_rest_of_the_epoch_once(
    before: int, after: int, accumulate: int, size: int, batch_size: int, updates: int, microbatches: int
) -> None:
    """The first run stops after an update; the resumed run reads the rest of that epoch, then whole epochs."""
    batch_size = max(batch_size, microbatches)
    old = TrainSampler(size=size, batch_size=batch_size, pipelines=before, microbatches=microbatches, seed=3)
    first = StepSchedule(batches_per_epoch=old.batches_per_epoch, epochs=4, accumulate=accumulate)
    made = min(updates, first.total_updates)
    begun = old.position(first.batch_after(made))
    pipelines = [
        TrainSampler(
            size=size,
            batch_size=batch_size,
            pipelines=after,
            pipeline=p,
            microbatches=microbatches,
            seed=3,
            start_position=begun,
        )
        for p in range(after)
    ]
    common = TrainSampler(size=size, batch_size=batch_size, microbatches=microbatches, seed=3, start_position=begun)
    new = pipelines[0]
    step_schedule = StepSchedule(
        batches_per_epoch=new.batches_per_epoch, epochs=4, accumulate=accumulate, start=new.first_batch, made=made
    )
    names = [
        plan.name(m)
        for plan in pipelines
        for m in range(new.first_batch * microbatches, (new.first_batch + 9) * microbatches)
    ]
    earlier = [old.name(m) for m in range(first.batch_after(made) * microbatches)]  # of the first of its pipelines
    assert len({*names, *earlier}) == len(names) + len(earlier), "no two micro-batches draw the same random numbers"
    assert (
        step_schedule.updates_after(step_schedule.start) == made
        and step_schedule.batch_after(made) == step_schedule.start
    )
    for update in range(made, step_schedule.total_updates):
        assert step_schedule.updates_after(step_schedule.batch_after(update + 1)) == update + 1
    if new.first_batch < 4 * new.batches_per_epoch:
        epoch = new.epoch(new.first_batch)
        seen = [
            i
            for b in range(new.first_batch, (epoch + 1) * new.batches_per_epoch)
            for p in pipelines
            for i in p.indices(b)
        ]
        order = epoch_order(size, epoch=epoch, seed=3).tolist()
        rest = order[begun.samples if epoch == begun.epoch else 0 :]
        assert seen == rest[: len(seen)] and len(rest) - len(seen) < after * microbatches
        again = new.position((epoch + 1) * new.batches_per_epoch)
        assert again == DataPosition(epoch + 1, 0)
        assert new.position(new.first_batch) in (begun, DataPosition(begun.epoch + 1, 0))
        segments = Segments(
            step_schedule=step_schedule,
            pipelines=after,
            global_batches_per_epoch=common.batches_per_epoch,
            first_batch_index=common.first_batch,
        )
        batch_indices = [
            batch_index for n in range(len(segments.sync_points)) for batch_index in range(*segments.batch_indices(n))
        ]
        assert batch_indices == list(range(batch_indices[0], 4 * common.batches_per_epoch))
        through = [i for t in batch_indices if common.epoch(t) == epoch for i in common.indices(t)]
        assert through == rest[: len(through)] and len(rest) - len(through) < max(after, 1) * microbatches
        numbers = [segments.update(batch_index) for batch_index in batch_indices]
        assert numbers == sorted(numbers) and numbers[0] == made and numbers[-1] == step_schedule.total_updates - 1


def test_update_boundaries_after_a_mid_epoch_resume_match_a_worked_example() -> None:
    step_schedule = StepSchedule(batches_per_epoch=5, epochs=2, accumulate=2, start=2, made=5)
    assert [step_schedule.updates_after(n) for n in (2, 4, 5, 7, 9, 10)] == [5, 6, 7, 8, 9, 10]
    assert [step_schedule.batch_after(n) for n in range(5, 11)] == [2, 4, 5, 7, 9, 10]
    shape = PipelineSpec(stages=1, accumulate=2, batches_per_epoch=5, first=2)
    assert [n for n in range(2, 10) if shape.ends_update(n)] == [3, 4, 6, 8, 9]
