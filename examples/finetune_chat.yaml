# LoRA on a directory of chats in JSON Lines. These are TRL's own settings; a flag of the same name overrides each.
#
# heturun -w 2 --trainer trl sft --config examples/finetune_chat.yaml --dataset_name examples/data/chats --placement 2x1

model_name_or_path: HuggingFaceTB/SmolLM2-135M-Instruct
output_dir: tuned-chat

use_peft: true
lora_r: 16
lora_target_modules: all-linear

learning_rate: 1.0e-3  # for a few steps on the sample; about 2.0e-4 suits thousands of chats
num_train_epochs: 2
per_device_train_batch_size: 4
max_length: 1024  # tokens; longer chats are cut
logging_steps: 1

# TRL's default is bfloat16 arithmetic, which most CPUs and older GPUs lack.
bf16: false
# Switch this on if memory is short.
gradient_checkpointing: false
