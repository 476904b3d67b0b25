# train_resnet.py --preset resnet50-imagenet: NVIDIA's recipe for ResNet-50 v1.5, 90 epochs at a batch of 2,048.
# Source: github.com/NVIDIA/DeepLearningExamples, PyTorch/Classification/ConvNets. We have not run it to the end.
#
# Differences from it:
# - BatchNorm sees 64 images at a time, not 256.
# - Convolutions are initialised by fan-out, as in torchvision, not by fan-in.
# - The learning rate changes after every step, not after every epoch.
# - The classifier's bias does not decay.
# - Training JPEGs are decoded by --fast-decode, whose pixels differ slightly.
# - bfloat16 where all GPUs have it; else float16 with a dynamic loss scale, not a static one.
# - Under PipeDream some gradients are one update old, and come from predicted weights.
# - Synchronisers other than all-reduce are not exact.
model: resnet50
dataset: imagenet
epochs: 90
global-batch: 2048
batch-size: 64  # four pipelines accumulate 8 batches each
optimizer: sgd
learning-rate: 2.048  # 0.001 per image of the global batch
momentum: 0.875
lr-schedule: cosine
warmup-epochs: 8
weight-decay: 3.0517578125e-05
no-decay-norm-bias: true
label-smoothing: 0.1
top-k: 5
checkpoint-every: 30m

# For speed.
device: cuda
amp: auto
auto-compile: true
channels-last: true
fast-decode: true
extra-in-flight: 2
predict-weights: true
overlap-sync: true
