"""The arguments of transformers' `Trainer` and torch's `DataLoader`, and what to give `fit` in their place."""

from collections.abc import Mapping

_OURS: Mapping[str, str] = {  # Trainer's or DataLoader's names -> what to give `fit` instead
    "args": "the options as keyword arguments, or use heturun.Trainer",
    "train_dataset": "it as the second argument, data",
    "eval_dataset do_eval": "val=",
    "do_predict": "test=",
    "data_collator collate_fn": "collate=",
    "tokenizer": "processing_class=",
    "compute_loss_func label_smoothing_factor label_smoothing": "loss=, a function (model, batch) -> loss",
    "model_init": "the model itself, and seed=",
    "optimizers optimizer_cls_and_kwargs optim_args optim_target_modules": "optimizer= and scheduler=",
    "optim": "optimizer=",
    "output_dir": "checkpoint= for checkpoints, and export= for the model",
    "logging_dir": "runs=",
    "run_name": "name=",
    "num_train_epochs": "epochs=",
    "per_device_train_batch_size train_batch_size": "batch_size=, which is per pipeline",
    "per_device_eval_batch_size eval_batch_size": "batch_size=, which validation uses too",
    "auto_find_batch_size": "batch_size= and microbatches=",
    "gradient_accumulation_steps": "accumulate=",
    "max_grad_norm": "clip_grad_norm=",
    "lr_scheduler_type": "lr_schedule=, such as 'linear' or 'cosine'",
    "lr_scheduler_kwargs": "lr_schedule= with lr_power= or lr_factor=, or scheduler=",
    "adam_beta1 adam_beta2": "adam_betas=(beta1, beta2)",
    "adam_epsilon": "adam_eps=",
    "bf16 bf16_full_eval": "amp='bf16'",
    "fp16 fp16_full_eval": "amp='fp16'",
    "gradient_checkpointing gradient_checkpointing_kwargs": "recompute=True",
    "activation_checkpointing activation_checkpointing_kwargs": "recompute=True",
    "torch_compile torch_compile_backend torch_compile_mode": "compile=True",
    "logging_steps logging_strategy logging_first_step": "disp_batches=",
    "log_level_replica disable_tqdm": "log_level=",
    "eval_strategy evaluation_strategy": "validate_every= in epochs, or eval_steps=",
    "save_steps save_strategy": "checkpoint_every=, with checkpoint=",
    "save_total_limit": "keep=",
    "save_only_model": "export=",
    "enable_jit_checkpoint": "checkpoint=, which also saves a checkpoint on SIGTERM",
    "resume_from_checkpoint": "resume=",
    "data_seed full_determinism": "seed=",
    "use_cpu no_cuda": "device='cpu'",
    "dataloader_num_workers num_workers": "workers=",
    "dataloader_drop_last drop_last": "a DataLoader with drop_last=True as the data",
    "sampler": "it to pipe.batches",
    "batch_sampler": "a DataLoader with that batch_sampler as the data",
    "shuffle": "sampler=range(len(data)) for the data set's own order; the default shuffles",
    "train_sampling_strategy group_by_length length_column_name sortish_sampler": "sampler=",
    "remove_unused_columns": "collate= or loss=, both of which receive all columns",
    "predict_with_generate generation_max_length generation_num_beams generation_config": (
        "its arguments to result.generate, or use heturun.Seq2SeqTrainer"
    ),
    "deepspeed fsdp fsdp_config parallelism_config accelerator_config": "placement=, which splits the model",
    "ddp_backend": "backend=",
    "ddp_timeout": "timeout=",
    "ddp_broadcast_buffers": "sync_buffers=",
}
_WITHOUT_COUNTERPART = """
    average_tokens_across_devices use_liger_kernel liger_kernel_config use_cache neftune_noise_alpha
    torch_empty_cache_steps log_on_each_node logging_nan_inf_filter include_num_input_tokens_seen project
    trackio_space_id trackio_bucket_id trackio_static_space_id eval_delay prediction_loss_only eval_on_start
    eval_do_concat_batches eval_use_gather_object eval_accumulation_steps include_for_metrics batch_eval_metrics
    save_on_each_node push_to_hub hub_token hub_private_repo hub_model_id hub_strategy hub_always_push hub_revision
    ignore_data_skip restore_callback_states_from_checkpoint dataloader_pin_memory dataloader_persistent_workers
    dataloader_prefetch_factor dataloader_multiprocessing_context dataloader_in_order ddp_find_unused_parameters
    ddp_bucket_cap_mb ddp_static_graph debug skip_memory_metrics do_train local_rank overwrite_output_dir
"""


def advice_for(name: str) -> str | None:
    """Return what to do in place of an argument of `Trainer` or `DataLoader`; None for any other name."""
    for their_names, replacement in _OURS.items():
        if name in their_names.split():
            return f"instead, pass {replacement}"
    if name in _WITHOUT_COUNTERPART.split():
        return "it has no counterpart here, so remove it"
    return None
