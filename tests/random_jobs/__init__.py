"""Random whole jobs, each compared with a reference in one process. `python -m tests.random_jobs --help` runs them.

    drawing.py          a seed -> a `Job`, which has one value of every feature
    models.py           the job's model and adapters
    optimisers.py       its optimiser and scheduler
    data.py             its samples and their order
    outputs.py          its loss, metric and generated tokens
    layouts.py          its placement, schedule, micro-batches and cuts
    fit_script.py       what a user of `heturun.fit` or `heturun.Pipeline` would write; `own_loop.py` is the loop
    reference.py        the same training in plain PyTorch, on whole batches
    trainer_script.py   one script for `heturun.Trainer` and for its reference, the stock class
    ranks.py            runs a script in real processes
    comparing.py        the errors of a script's results, as multiples of their tolerances
    verdicts.py         runs a job and its reference, and judges it
    search.py           many jobs at once, and shrinking

To cover a new feature, add a field to `Job`, and use it in the script and in the reference.
"""
