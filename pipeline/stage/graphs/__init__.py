"""--cuda-graphs: replay each forward and backward pass as a CUDA graph, so that the host launches it in one call.

passes.py           `GraphedPasses`: which micro-batches are replayed, and when a stage goes back to eager passes
pair.py             one micro-batch's two graphs, with the tensors that they read and write
capture.py          capturing a pair, and comparing it with eager passes
memory.py           the weights and gradients at fixed addresses that all pairs of a stage share
operators.py        the operators of a pass, and the tensors that it writes
constant_inputs.py  masks without padding, for which a capture keeps the faster attention
seeds.py            random numbers that equal those of an eager pass
watch.py            finding what has changed in the model, since a replay would miss it
named_state.py      the state that the user's code names, wherever it is

The update and all communication stay outside the graphs.
"""
