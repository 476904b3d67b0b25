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

    trace.py   one forward per mode finds the order of the units, the possible cuts, and the tensors that cross them
    run.py     replays, computes and records events; `tape.py` is their format
    blocks.py  the blocks that the engine sees, and the segment that runs a stage's blocks in one forward
    meta.py    stands in for the weights of a model that is built on the meta device
    check.py   compares the cut model with the whole one
    cut.py     puts these together as a `LayeredModel`
"""
