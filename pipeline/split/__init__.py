"""`heturun --split`: run an unchanged one-process training program as a pipeline. Does not import torch.

The program runs on the last stage, as one ordinary process. The other stages run it up to the first call of its model,
and then only serve: they compute their layers, and whatever the program does with their tensors.

    stage 0 (serves)     F1      F2  B1      F3  B2          B3  clip  step
    the program              F1  B1      F2  B2      F3  B3      clip  step
                         call 1  call 2      call 3      reads a gradient

    process.py      what a worker's program sees of the job, and the connection to the other stages
    program.py      the patches that find the model and take over its calls
    startup.py      cuts the model; `balance.py` chooses the cut, and `division.py` says which stage has what
    driver.py       the last stage's part of a call and of a backward
    server.py       the other stages' part; `servers.py` sends them commands
    forward.py      one stage's forward, with the model's own outputs
    deferral.py     when a backward may wait for the next call, and what ends the wait
    remote.py       tensors whose values are on another stage
    operations.py   where an operation on them runs
    changes.py      keeps the stages' models equal, with `attributes.py` for their Python state
    code_search.py  finds the functions and the libraries' attributes that a forward names
    modes.py        torch's own state: autocast, switches and generators
    link.py         messages; `interrupts.py` keeps signals from coming between them
    refusal.py      refusals, and stand-ins for values that a stage cannot have
"""
