"""Between a Trainer's calls, its model is whole on every rank, and the job stays open.

train, evaluate   each rank holds its stage; the other stages' tensors are released
in between        the released tensors have their values again, in mapped files

handover.py         splitting the model for a call, and making it whole afterwards
state.py            whether the model is whole or split, and whether the script has changed it
foreign_weights.py  the other stages' values: kept from the split, read from --init, or fetched
checksums.py        detecting changed tensors
saving.py           saving and uploading, on any of the ranks, into a `save_directory.py`
rescue.py           saving before a refusal ends the script

Since the job stays open, evaluation and generation keep the stages. A tensor is sent only if its checksum differs from
its owner's. Checksums also show what the script has edited, since a write through `.data` leaves no other trace.
"""
