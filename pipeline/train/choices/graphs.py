"""Whether a run replays its passes as CUDA graphs (`stage/graphs/`). The decided value replaces --cuda-graphs."""
