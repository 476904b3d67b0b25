"""A data set as training reads it: the inputs for the first stage, and the targets for the last."""

from dataclasses import dataclass

from pipeline.loading.loader import KeptFeeds, Key, Samples
from pipeline.loading.loader_options import LoaderOptions
from pipeline.loading.shard_shuffle import ShardShuffle
from pipeline.loading.startup_process import StartupProcess
from pipeline.loading.streams import StreamReader
from pipeline.loading.user_sampler import SamplerOrder


@dataclass(frozen=True, kw_only=True)
class Split:
    """One split, of `size` samples. Image sets give `num_classes`; token sets give `vocab_size` and `sequence_length`.

    Attributes:
        places: the number of parallel streams for truncated BPTT, whose samples are read in order; 0 to shuffle.
        stream: whether the samples come from an iterable data set, and so are read in order by the training process.
        reader: the reader of that iterable data set.
        is_collated_stream: whether the stream has a user's `collate`, which loader processes can run.
        order: the user's sampler, which draws `size` samples in an epoch.
        bucket_size: the size of the user's batches, if samples of different batches cannot be collated together.
        by_batch: whether a batch is collated once and then divided; see `batch_feed.py`.
        max_predictions: the most masked tokens in a BERT sample, if known.
        shard_shuffle: the order in which the samples are fast to read, unless `--shuffle rows` asks for a random one.
        loader_options: how a user's map-style data set is loaded; None leaves the loader processes to `--workers`.
        kept_feeds: holds that data set's persistent loader processes, if they outlive the evaluations of a user's loop.
        startup: the process that reads that data set during start-up.
        draws: that data set's `digest_of_draws`, which the pipelines compare.
    """

    inputs: Samples
    targets: Samples
    size: int
    num_classes: int | None = None
    vocab_size: int | None = None
    sequence_length: int | None = None
    max_predictions: int | None = None
    places: int = 0
    stream: bool = False
    reader: StreamReader | None = None
    is_collated_stream: bool = False
    order: SamplerOrder | None = None
    bucket_size: int | None = None
    by_batch: bool = False
    shard_shuffle: ShardShuffle | None = None
    loader_options: LoaderOptions | None = None
    kept_feeds: KeptFeeds | None = None
    startup: StartupProcess | None = None
    draws: int | None = None


def epoch_and_index(key: Key) -> tuple[int, int]:
    return (0, key) if isinstance(key, int) else key
