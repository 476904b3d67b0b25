"""The workers' part of `heturun doctor --train`: tiny models are trained by heturun and without it, and compared.

scenarios.py      what is tried, on which layout, and with which tolerance; the launcher reads it too
inventory.py      the GPUs that torch can use on a host, and the versions of its libraries
worker.py         runs the scenarios one after another, and prints the results
experiment.py     what a scenario implements, and the comparison
asynchronous.py   PipeDream: alone, with the trial step, and with partial reduce or AD-PSGD, also in int8
with_ddp.py       stock DDP with the hook of `--ddp --compressor int8`, and the sampler of `heturun.ddp`
with_fit.py       `heturun.fit` against a plain loop
with_trainer.py   Trainer and TRL against the stock classes
tiny_model.py     the language model and the data of with_fit.py and with_trainer.py
"""
