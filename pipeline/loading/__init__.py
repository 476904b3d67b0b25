"""How any data set is read: samplers, the step schedule, streams, collation and the loader.

A user's data become a `Split` (split.py) here:

    any form ──► user_data.py ──► samples by index ─┬─► batch_source.py ──► user_batches.py    for a cut model
                                                    └─► pairs.py                               for hand-written blocks

The first stage reads each sample once (loader.py), and sends its targets to the last stage (sent_targets.py).
A collator that needs its whole batch (collator_traits.py) gets it from batch_feed.py.
With loader processes (processes.py), one more process does the start-up's reads (startup_process.py).
That also holds for a `Split` that a script has made itself (own_split.py).

The built-in data sets, and the loading of `--dataset FILE.py:NAME`, are in `pipeline.datasets`.
"""
