# A preset for train_bert.py: a transformer of 1.4 billion parameters. It serves to compare speeds, and is not tuned.
model: bert-large
bert-config: '{"hidden_size": 2048, "num_hidden_layers": 24, "num_attention_heads": 16, "intermediate_size": 8192,
  "vocab_size": 50257, "max_position_embeddings": 1024}'
untied: true
dataset: wiki
sequence-length: 1024
max-steps: 70000
steps-set-length: true
global-batch: 128
batch-size: 1
optimizer: adamw
learning-rate: 1e-4
lr-schedule: linear
warmup-ratio: 0.06
clip-grad-norm: 1

# For speed, as in bert-wikipedia.
device: cuda
amp: auto
extra-in-flight: 2
predict-weights: true
overlap-sync: true
