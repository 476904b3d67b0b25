# resnet50-imagenet with a smaller batch, for make_fixtures.py. A typed --batch-size would not count as a preset's.
dataset: imagenet
global-batch: 32
batch-size: 8
optimizer: sgd
momentum: 0.875
lr-schedule: cosine
weight-decay: 3.0517578125e-05
no-decay-norm-bias: true
label-smoothing: 0.1
checkpoint-every: 30m
amp: auto
channels-last: true
extra-in-flight: 2
predict-weights: true
overlap-sync: true
