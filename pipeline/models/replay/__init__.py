"""Cut an unchanged `nn.Module` into pipeline stages by replaying its forward.

Every stage runs the model's own forward. What earlier stages computed is not computed again but replayed from a tape:
each such call returns the received tensor if it is still needed, and otherwise a placeholder of the recorded shape.
The forward is abandoned at the first layer of the next stage.

    stage 0    embed   layer0  | leave
    stage 1    ......  ......    layer1  layer2  | leave          ...... replayed
    stage 2    ......  ......    ......  ......    head  loss

A *unit* is a submodule that is never split, such as a transformer layer (`units.py`). An *event* is a call of a unit,
or, outside units, a torch function that draws random numbers or reads a weight, a floating-point input or the result of
an event. Everything else (masks, positions, rotary tables) each stage computes for itself from the integer inputs.

    intercept.py  hands the calls of units to a handler, for the duration of one forward
    run.py        replays, computes and records events; `tape.py` is their format
    shell.py      the model as one stage sees it
    released.py   the weights of other stages
    blocks.py     the blocks that the engine sees, and the segment that runs a stage's blocks in one forward
    trial.py      forwards at start-up, which change nothing and hold one unit at a time
    trace.py      one trial per mode finds the order of the units, and what connects them (`carried.py` for attributes)
    planner.py    derives the possible cuts, and the state of each block
    loss_state.py  finds the numbers and tensors that the loss writes, and where
    check.py      compares the stages with the whole model
    chunked_head.py  decides whether the loss can be computed in chunks, which `deferred_logits.py` arranges
    meta.py       prepares a model that is built on the meta device
    cut.py        puts these together as a `LayeredModel`

A model on one stage is one block. Its units are only seeded, and nothing is traced or replayed.
"""
