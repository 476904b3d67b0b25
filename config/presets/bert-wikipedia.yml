# train_bert.py --preset bert-wikipedia: MosaicML's recipe for the stock BERT-base, 70,000 steps at a batch of 4,096.
# Source: github.com/mosaicml/examples, examples/benchmarks/bert (hf-bert-base-uncased). We have not run it to the end.
#
# Differences from it:
# - The text is Wikipedia, not C4, and its masks are those that the shards store.
# - Samples are sentence pairs, and the loss includes next-sentence prediction.
# - The learning rate decays to 0, not to 2 % of its peak.
# - Gradients are clipped, and norms and biases do not decay, both as in Google's BERT.
# - float16 with a dynamic loss scale, if a GPU lacks bfloat16.
# - Under PipeDream some gradients are one update old, and come from predicted weights.
# - Synchronisers other than all-reduce are not exact.
model: bert-base
dataset: wiki
sequence-length: 128
max-steps: 70000
steps-set-length: true
global-batch: 4096
batch-size: 128  # four pipelines accumulate 8 batches each
optimizer: adamw
learning-rate: 5e-4
adam-betas: 0.9,0.98
adam-eps: 1e-6
lr-schedule: linear
warmup-ratio: 0.06
weight-decay: 0.02  # torch multiplies it by the learning rate, which gives the recipe's 1e-5
no-decay-norm-bias: true
clip-grad-norm: 1
eval-steps: 2000
checkpoint-every: 30m

# For speed.
device: cuda
amp: auto
auto-compile: true
extra-in-flight: 2
predict-weights: true
overlap-sync: true
