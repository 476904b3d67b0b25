"""`heturun --split`: run an unchanged one-process training program as a pipeline. Does not import torch.

The program runs on the last stage, as one ordinary process. At the first call of its model it sends the other stages
their shares, and these stages serve: they compute their layers, and the program's operations on their tensors.

    stage 0 (serves)     F1      F2  B1      F3  B2          B3  clip  step
    the program              F1  B1      F2  B2      F3  B3      clip  step
                         call 1  call 2      call 3      reads a gradient

    process.py      what a worker's program sees of the job, and the connection to the other stages
    gpu_choice.py   each stage's GPU
    program.py      takes over the calls of models; `choice.py` finds the models, `adapters.py` their adapters
    sender.py       sends a model to a `receiver.py`, over `lines.py`, serialised by `pickling.py`
    bindings.py     compares the globals that a model's code reaches on both sides, and `comparison.py` its results
    stage_trial.py  the trial call for that comparison; `graph_trial.py` inspects its backward
    guide.py        gives each layer of such a trial the same inputs on both sides
    rechecks.py     repeats the comparison during training, in a `running_probe.py`
    muting.py       hides the output of trials, and of code that several stages run
    serving_process.py   a stage until it has its model; a repeated start, whose writes `private_files.py` redirects
    startup.py      cuts the model; `balance.py` chooses the cut, and `division.py` says which stage has what
    driver.py       the last stage's part of a call and of a backward
    server.py       the other stages' part, with a `served_model.py` for each model; `servers.py` sends them commands
    failures.py     errors in a forward; `local_call.py` runs the calls that the stages cannot follow
    updates.py      an optimiser's state and step, and clipping
    forward.py      one stage's forward, with the model's own outputs
    padding.py      the results of torch's `TransformerEncoder` at padded positions
    deferral.py     when a backward may wait for the next call, and what ends the wait
    remote.py       tensors whose values are on another stage
    operations.py   where an operation on remote tensors runs
    changes.py      keeps the stages' models equal, with `attributes.py` for their Python state
    code_search.py  finds the functions and the libraries' attributes that a forward names
    modes.py        torch's own state: autocast, switches and generators
    link.py         messages; `interrupts.py` keeps signals from interrupting an exchange
    refusal.py      refusals, and stand-ins for values that a stage cannot have
"""
