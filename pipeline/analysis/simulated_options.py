"""Which options a simulation models. The report names a new option as unsimulated until it is listed here."""

from pipeline.core.options.flags import option
from pipeline.settings import FLAGS, Settings

SIMULATED = (
    *("preset", "model", "untied", "batch_size", "accumulate", "global_batch", "macrobatch_size", "max_steps", "seed"),
    *("placement", "device", "partition", "profile", "no_memory_check", "bandwidth", "activation_compression"),
    *("pipeline", "stages_per_worker", "microbatches", "extra_in_flight", "in_flight", "predict_weights"),
    *("nccl_duplex", "cuda_graphs", "recompute", "clip_grad_norm", "norm_rule", "hetero", "emulate", "emulate_blocks"),
    *("sync", "preduce", "adpsgd", "local_sgd", "kvstore", "team", "sync_momentum", "overlap_sync"),
    *("max_group", "connect_within", "wait", "adpsgd_matching", "local_steps", "initial_steps", "host_steps"),
    *("outer", "fragments", "overlap_steps", "topology", "compressor", "gc_type"),
    *("compress_warmup", "compress_warmup_parts", "wave", "staleness", "check_staleness"),
    *("server_balance", "server_replicas"),
)
# These options change the values that a step computes with, or what is kept of a run, but not the work of a step.
WITHOUT_EFFECT_ON_TIME = (
    *("init", "init_partial", "vocab", "val_labels", "top_k", "label_smoothing", "steps_set_length"),
    *("learning_rate", "momentum", "nesterov", "adam_betas", "adam_eps", "weight_decay", "no_decay_norm_bias"),
    *("lr_schedule", "scale_lr", "warmup_epochs", "warmup_steps", "warmup_ratio", "warmup_from"),
    *("lr_milestones", "lr_factor", "lr_patience", "lr_pieces", "lr_power", "model_ema_decay"),
    *("outer_momentum", "outer_learning_rate", "motef_lambda", "momentum_order", "unmasked_momentum"),
    *("gc_threshold", "push_scale", "require_encryption", "timeout", "grace", "keep", "keep_every"),
    *("checkpoint_errors", "name", "runs", "metrics", "out", "trace", "trace_steps", "log_style", "log_level"),
)
# These options change the blocks' times or sizes, which are taken unadjusted from the profile or from --emulate.
OF_THE_BLOCKS = (
    *("bert_config", "sequence_length", "norm", "dropout", "memory_efficient", "pooling", "image_size"),
    *("train_crop_size", "loss", "batchnorm", "amp", "tf32", "cudnn_benchmark", "chunked_loss", "channels_last"),
    *("compile", "auto_compile", "optimizer", "warmup_strategy"),
)


def describe_unsimulated(settings: Settings) -> list[str]:
    """Return lines that name the given options which can change a real run's time, but not a simulation's."""
    of_the_blocks = []
    left_out = []
    for flag in FLAGS:
        if not settings.is_chosen(flag.field) or flag.field in (*SIMULATED, *WITHOUT_EFFECT_ON_TIME):
            continue
        if flag.field in OF_THE_BLOCKS:
            of_the_blocks.append(option(flag.field))
        else:
            left_out.append(option(flag.field))

    lines = []
    if of_the_blocks:
        source = "--emulate" if settings.emulate else "the profile"
        lines.append(f"the block timings come from {source}, and are not adjusted for {', '.join(of_the_blocks)}")
    if left_out:
        lines.append(f"a real run's time also depends on {', '.join(left_out)}, which the prediction ignores")
    return lines
