"""Every change that heturun makes to the modules, classes and objects of other libraries, with its reason.

Most are applied only when their feature is used; docs/reference/patches.md counts them for each kind of program.
Search for a patch's name to find its code. `tests/project/test_patches.py` looks for changes that are missing here.
The methods that `heturun.Trainer` overrides are not patches; `hf_trainer/checks.py` checks their signatures.

A patch checks that an attribute exists before it sets it. So if a library renames an attribute, the result is an
error, and not a change without effect.
"""

from pipeline.core.patching import Patch


def used() -> list[str]:
    """Return the names of the patches that this process has applied so far, permanently or temporarily."""
    return [name for name, value in globals().items() if isinstance(value, Patch) and value.has_been_used]


# --- a worker's process, from its start

IMPORT_HOOK = Patch(
    "importlib",
    "Loader.exec_module",
    "A library is adapted when the script imports it, since the script may set its variables first.",
)
RECORDED_IMPORTS = Patch(
    "os",
    "os.putenv os.unsetenv sys.meta_path",
    "A library that the standby has preloaded cannot see a variable that the script sets before importing it.",
    assigned_in="cluster/standby/recorder.py",
)
VARIABLES_READ = Patch(
    "os",
    "_Environ.__getitem__",
    "A worker is forked only if it agrees with the standby in the variables that the libraries have read at import.",
    assigned_in="cluster/standby/preloading.py",
)
RANK_READS = Patch(
    "torch",
    "_Environ.__getitem__ distributed_c10d._world _World.default_pg",
    "Data that a program has divided by the number of ranks would lose samples unnoticed. It changes no answer.",
)
LOADER_ITERATORS = Patch(
    "torch",
    "dataloader._BaseDataLoaderIter _BaseDataLoaderIter.__next__",
    "`Pipeline.step` gets only a batch, and must find the sampler behind it, which may leave out other ranks' shards.",
)
SINGLE_PROCESS_STATE = Patch(
    "accelerate",
    "PartialState.__init__ PartialState.distributed_type PartialState.backend PartialState.num_processes "
    "PartialState.process_index PartialState.local_process_index DataLoaderAdapter.__init__",
    "Accelerate takes RANK for a request to start data parallelism over all workers, and divides its loaders by it.",
)
SCRIPT_BARRIERS = Patch(
    "accelerate",
    "PartialState.main_process_first PartialState.local_main_process_first PartialState.wait_for_everyone "
    "TrainingArguments.main_process_first",
    "They need Accelerate's process group; without it, all ranks would fill a cache at once.",
)
DEVICE_OF_ARGUMENTS = Patch(
    "transformers",
    "TrainingArguments._setup_devices TrainingArguments._n_gpu",
    "Without a process group, the arguments select GPU 0 and count all GPUs as their own.",
)
NO_FIRST_GPU = Patch(
    "torch",
    "cuda.set_device",
    "TrainingArguments select GPU 0, which would leave every rank's context on it.",
)

# --- weights in mapped files, and quantised weights

LARGE_SAFETENSORS = Patch(
    "transformers",
    "modeling_utils.safe_open safetensors.torch.safe_open",
    "safetensors cannot map a file that is larger than the host's memory.",
)
MAPPED_LOADING = Patch(
    "transformers",
    "modeling_utils.convert_and_load_state_dict_in_model core_model_loading.set_param_for_module",
    "Every rank would keep all the weights that from_pretrained converts.",
)
MAPPED_CHANGES = Patch(
    "torch",
    "Module._apply Module._load_from_state_dict Parameter.__deepcopy__",
    "Converting, overwriting or copying a mapped model would put all of it into every rank's memory.",
)
SHARDED_RESUME = Patch(
    "transformers",
    "trainer.load_sharded_checkpoint Module.state_dict",
    "It keeps a state dict while it loads, and a weight that shares its memory cannot be mapped again.",
)
MAPPED_ADAPTERS = Patch(
    "peft",
    "tuners_utils.onload_layer BaseTunerLayer._move_adapter_to_device_of_base_layer "
    "other.prepare_model_for_kbit_training Module.parameters",
    "Merging, initialisations such as PiSSA, and the preparation for k-bit training rewrite the base weights.",
)
SHARED_QUANTISING = Patch(
    "bitsandbytes",
    "Params4bit._quantize Int8Params._quantize",
    "Every rank would quantise the whole model, on its CPU, and keep the result.",
)
DEFERRED_MOVES = Patch(
    "transformers",
    "modeling_utils._get_device_map PreTrainedModel.from_pretrained PreTrainedModel.device Module.to Module.cuda "
    "Module.cpu",
    "Every rank would put the whole model on a GPU before the Trainer splits it.",
)
DORA_WEIGHT = Patch(
    "peft",
    "dora.dequantize_module_weight",
    "On a CPU it replaces a quantised layer's Parameter in every forward, and stages know their weights by identity.",
)
GLOO_OPTIONS = Patch(
    "torch",
    "ProcessGroupGloo._Options _Options._devices _Options._timeout",
    "Under --relay each rank listens at a loopback address of its own; the public constructor takes only an interface.",
)
UNCAUGHT_ERRORS = Patch(
    "sys",
    "sys.excepthook",
    "After an error in a script, the launcher must be told, MPI's ranks ended, and trained weights saved.",
    assigned_in="frontend/job.py cluster/exit_handler.py",
)

# --- splitting a model

INTERCEPTED_LAYERS = Patch(
    "torch",
    "Module.forward Module.__class__ Module._compiled_call_impl",
    "A stage runs the model's own forward, and skips the layers of other stages.",
    assigned_in="models/replay/intercept.py",
)
RELEASED_TENSORS = Patch(
    "torch",
    "Tensor.__class__",
    "Closures and optimisers keep the parameters of other stages, so those are released in place.",
    assigned_in="models/replay/released.py",
)
TENSOR_HOOKS = Patch(
    "torch",
    "Tensor._backward_hooks Tensor._post_accumulate_grad_hooks",
    "Autograd forgets a parameter's hooks when its memory is swapped, and assigning them registers them again.",
)
DEFERRED_LOGITS = Patch(
    "torch",
    "Linear.forward",
    "For a chunked loss, the head returns logits that are not computed yet.",
    assigned_in="models/replay/deferred_logits.py",
)
CACHE_UPDATES = Patch(
    "transformers",
    "Cache.update Cache.update_conv_state Cache.update_recurrent_state",
    "In generation, the stages that skip a layer must still grow their caches as it does.",
)
ATTRIBUTE_ACCESS = Patch(
    "torch",
    "Module.__getattribute__ Module.__setattr__",
    "The trace must see the values that layers pass to each other in attributes.",
)
NO_COLLECTIVES = Patch(
    "torch",
    "ProcessGroup.*",
    "A collective inside one stage's layer would wait for ever, so a trial refuses it.",
    assigned_in="models/replay/trial.py",
)
QUANTISED_FORWARD = Patch(
    "bitsandbytes",
    "Linear4bit.forward Linear8bitLt.forward",
    "Trials run on stand-ins for the weights, which the library's kernels do not take.",
)
NO_REPACKING = Patch(
    "bitsandbytes",
    "Linear4bit.support_avx512bf16_for_cpu",
    "In evaluation mode, a layer would repack its weight for a kernel that has no backward.",
    assigned_in="models/quantised.py",
)
DISPATCH_HOOKS = Patch(
    "accelerate",
    "AlignDevicesHook.execution_device",
    "The hooks of a device map would send inputs away from the stage's device.",
    assigned_in="frontend/own_module.py",
)

# --- running a stage

DEFERRED_BATCH_NORM = Patch(
    "torch",
    "BatchNorm.__class__",
    "The user's own layers update their statistics once per batch, not per micro-batch.",
    assigned_in="stage/batchnorm.py",
)
RNN_WEIGHTS = Patch(
    "torch",
    "RNNBase.flatten_parameters",
    "It would move the weights out of the stage's buffer.",
)
KEPT_EVAL_MODE = Patch(
    "torch",
    "Module.train",
    "Stages do not call the outermost module's own train(), which may keep some layers in evaluation mode.",
)
RECOMPILE_LIMIT = Patch(
    "torch",
    "config.recompile_limit",
    "Blocks of one class share the compiler's limit, beyond which they would silently run uncompiled.",
)
EARLY_BACKWARD = Patch(
    "torch",
    "config.force_non_lazy_backward_lowering",
    "A backward that fails to compile must fail in the forward, where `--auto-compile` can still run eager code.",
)
KNOWN_MASKS = Patch(
    "transformers",
    "masking_utils.is_tracing",
    "While a CUDA graph is captured, a mask without padding would become a dense one, and attention a slower kernel.",
)
GLOBAL_OPTIMIZER_HOOKS = Patch(
    "torch",
    "optimizer._global_optimizer_pre_hooks optimizer._global_optimizer_post_hooks",
    "Trial steps on copies of an optimiser must not run the user's hooks.",
)
SCHEDULER_ORDER = Patch(
    "torch",
    "Optimizer._opt_called step._wrapped_by_lr_sched",
    "A schedule may rightly advance before a worker's first step, or on a copy of its optimiser; torch would warn.",
)
WORKER_INFO = Patch(
    "torch",
    "worker._worker_info",
    "Data sets and default_collate ask get_worker_info() whether they run in a loader process.",
)
HIDDEN_RANK = Patch(
    "torch",
    "distributed_c10d._world _World.default_pg _World.pg_map _World.pg_names _World.pg_group_ranks "
    "distributed_c10d._new_group_with_tag distributed_c10d._rank_not_in_group _Environ.__getitem__ "
    "fetch._IterableDatasetFetcher _IterableDatasetFetcher.fetch",
    "A stream that was written for DDP would yield only its rank's share, of which a pipeline takes only its rows. "
    "A loader process must itself report one that still does.",
)
NCCL_TIMEOUT = Patch(
    "torch",
    "Options._timeout",
    "There is no public way to give a communicator both options and a timeout.",
    assigned_in="replicas/nccl/pair.py",
)
INVALID_CONFIGS = Patch(
    "transformers",
    "Config.save_pretrained",
    "A config that transformers finds invalid must not lose the trained weights.",
    assigned_in="export/formats.py",
)

# --- a program under --trainer

EVERY_TRAINER = Patch(
    "transformers",
    "Trainer.__new__ Trainer.__init__",
    "The program builds the stock class or a subclass, and is to get the adapted one.",
)
SCRIPT_PROCESS_GROUP = Patch(
    "torch",
    "distributed_c10d.rendezvous distributed.barrier distributed.destroy_process_group",
    "A program for torchrun may start a process group or count on that of Accelerate, and destroy it at its end. "
    "A rank that generates or saves alone needs an answer from those that wait for it at a barrier.",
)
HIDDEN_GROUP = Patch(
    "torch",
    "distributed.is_initialized distributed.get_rank distributed.get_world_size Trainer.train Trainer.evaluate "
    "Trainer.predict",
    "Samplers and losses would take the stages in heturun's process group for replicas, and divide the data.",
)
OTHER_TRAINING = Patch(
    "torch",
    "spawn.start_processes Accelerator.backward DistributedDataParallel.__init__",
    "Every worker would start the program's own processes or loop, and train the whole model on all data.",
)
FOLLOWED_COMMANDS = Patch(
    "torch",
    "api.launch_agent Popen.__init__ os.system os.execv os.execve",
    "A command may train in a child process or through a launcher, where the stock class would run on every rank.",
)

# --- a Trainer's training

ACCELERATOR = Patch(
    "accelerate",
    "Accelerator.prepare_model Accelerator.prepare_optimizer Accelerator.clip_grad_norm_ Accelerator.backward "
    "Accelerator.wait_for_everyone",
    "The pipeline places the model, runs the backward pass, clips and steps, and has the only process group.",
)
PREPARED_MODELS = Patch(
    "accelerate",
    "Accelerator._models",
    "Unless the model is listed there, each evaluation prepares it again and logs the time for that.",
)
SKIPPED_STEP = Patch(
    "accelerate",
    "Accelerator._optimizers AcceleratedOptimizer._is_overflow",
    "Trainer's loop asks them whether an update was skipped, and then holds the scheduler back.",
)
NO_JIT_CHECKPOINT = Patch(
    "transformers",
    "TrainingArguments.enable_jit_checkpoint",
    "Its handler of SIGTERM would replace heturun's, which saves on all ranks together.",
)
GLOBAL_LOADER = Patch(
    "transformers",
    "Trainer.get_train_dataloader Trainer._train_batch_size Trainer.data_collator "
    "TrainingArguments.per_device_train_batch_size",
    "Every rank's sampler yields the global batch, and its samples are kept to collate micro-batches from.",
)
OWN_ROWS = Patch(
    "accelerate",
    "DataLoaderShard.base_dataloader DataLoaderShard.device",
    "A copy of the loader reads one pipeline's rows, and leaves them on the host until a stage needs them.",
)
COLLATOR_SEED = Patch(
    "transformers",
    "DataCollatorForLanguageModeling.seed DataCollatorForLanguageModeling.generator",
    "Its own generator would give the rows of every pipeline the same masks.",
)
STATE_IN_UPDATE = Patch(
    "transformers",
    "TrainerState.global_step TrainerState.epoch TrainerState.num_input_tokens_seen",
    "What compute_loss has logged is known only after the update has been counted.",
)
AS_PROCESS_ZERO = Patch(
    "accelerate",
    "PartialState.process_index",
    "The index seeds the loader's processes, which all ranks need alike, and only process 0 writes Trainer's state.",
)
ONE_OPTIMIZER = Patch(
    "transformers",
    "Trainer.create_optimizer",
    "The job needs the optimiser before the loop creates it, and an override may build a new one at every call.",
)
LOSS_WEIGHTS = Patch(
    "torch",
    "Module._parameters",
    "A model holds the weights of its loss for the stages, but its files and its size are without them.",
)
GRADIENT_EVENTS = Patch(
    "transformers",
    "Trainer.training_step CallbackHandler.on_substep_end CallbackHandler.on_optimizer_step",
    "Subclasses and callbacks may read gradients there, which the pipeline has cleared or not yet computed.",
)
GRADIENT_READS = Patch(
    "torch",
    "Parameter.grad",
    "A missing gradient would pass for that of an unused weight, so reading one is refused.",
)
TRAINING_LOG = Patch(
    "transformers",
    "Trainer.log Trainer._maybe_log_save_evaluate",
    "What a subclass records or logs in compute_loss is of a part of the batch, and only on the last stage.",
)
ADAFACTOR_RATES = Patch(
    "transformers",
    "AdafactorSchedule._last_lr",
    "It reads a gradient and a state that only one stage has had, and would log a rate of 0.",
)
CALLBACK_WEIGHTS = Patch(
    "transformers",
    "CallbackHandler.call_event",
    "A callback may read weights that lie on other stages, which must be fetched first.",
)
LAST_STEP = Patch(
    "transformers",
    "TrainerState.global_step TrainerState.max_steps TrainerState.epoch",
    "A loss is also tested as at the end of training, since the weight of a term may start at 0.",
)
DPO_REFERENCE = Patch(
    "trl",
    "DPOTrainer.precompute_ref_logps DPOTrainer.ref_model DPOTrainer._compute_loss dpo_trainer.use_adapter "
    "dpo_trainer.disable_gradient_checkpointing",
    "The loss would call the model a second time for the reference, and the last stage would need all layers.",
)
DPO_PRECOMPUTE = Patch(
    "trl",
    "DPOTrainer._precompute_ref_logps",
    "The constructor would run the whole model on every rank.",
)
TRL_RECORDS = Patch(
    "trl",
    "Trainer._metrics Trainer._stored_metrics Trainer._total_train_tokens",
    "TRL records one value per batch, while compute_loss runs once per micro-batch, or in another pipeline.",
)

# --- a Trainer's evaluation

MAIN_METRICS = Patch(
    "transformers",
    "Trainer.evaluate Trainer.predict",
    "All ranks must act on the same metrics, including those that a subclass adds after heturun's override.",
)
EVALUATION_IN_PARTS = Patch(
    "transformers",
    "Trainer.prediction_step Trainer.preprocess_logits_for_metrics Trainer._prepare_inputs "
    "Trainer._get_num_items_in_batch Trainer.log",
    "A step and the preprocessing of its logits run once per micro-batch, and end on the last stage only.",
)
SHARED_EVALUATION = Patch(
    "transformers",
    "Trainer.prediction_step Trainer.preprocess_logits_for_metrics",
    "The pipelines divide the batches, and Trainer's loop then collects their results.",
)

# --- a Trainer's checkpoints and model

SMALL_CHECKPOINT = Patch(
    "transformers",
    "Trainer.save_model Trainer._save_optimizer_and_scheduler TrainingArguments.output_dir "
    "TrainingArguments.save_only_model TrainingArguments.push_to_hub",
    "A snapshot needs Trainer's state without the weights, and no method writes just that.",
)
RENAMED_WEIGHTS = Patch(
    "transformers",
    "Trainer._issue_warnings_after_load",
    "On a resume, Trainer skips the weights that save_pretrained has renamed, and only warns.",
)
TRAIN_END = Patch(
    "transformers",
    "CallbackHandler.on_train_end",
    "Callbacks merge, save or upload the model there, so it must be whole first.",
)
SAVING = Patch(
    "transformers",
    "PreTrainedModel.save_pretrained PeftModel.save_pretrained PushToHubMixin.push_to_hub",
    "All ranks run the end of a script that was written for one process, which may load what it has just saved.",
)
SAVING_RANK = Patch(
    "transformers",
    "PreTrainedModel.should_save_on_this_rank",
    "Only rank 0 of the process group would write, which need not be the main rank or share its disk.",
)
MODEL_METHODS = Patch(
    "transformers",
    "PreTrainedModel.forward PreTrainedModel.generate PreTrainedModel.save_pretrained PreTrainedModel.to",
    "Trainer and scripts call them on a model whose weights lie in several stages.",
)

# --- heturun --split

SPLIT_MODEL = Patch(
    "torch",
    "Optimizer.__init__ Module.forward Module.__call__",
    "The model is the module whose weights the optimisers have, and its calls must reach the stages.",
)
SPLIT_BACKWARD = Patch(
    "torch",
    "autograd._engine_run_backward",
    "The stages must know what kind of backward reaches them, and in which state of the model.",
)
ACTIVATION_HOOKS = Patch(
    "torch",
    "Tensor.register_hook Tensor.retain_grad Node.register_hook Node.register_prehook",
    "A part of the gradient of a model's intermediate result may flow on another stage, or in a later backward.",
)
REMOTE_TENSORS = Patch(
    "torch",
    "Tensor.data optimizer._foreach_supported_types _recursive.create_script_module",
    "No operator sees an assignment to .data or TorchScript's use of a weight, and optimisers choose their kernels by "
    "a tensor's exact class.",
)
GUARDED_TENSORS = Patch(
    "torch",
    "Tensor.__class__",
    "Optimisers and closures keep the model's tensors, so those are made remote, watched, absent or promised in place.",
    assigned_in="split/remote.py split/deferral.py split/refusal.py split/running_probe.py "
    "unchanged/mapped_loading/promised.py",
)
ONE_DEVICE = Patch(
    "torch",
    "DataParallel.forward torch.compile distributed.init_process_group spawn.start_processes SummaryWriter.add_graph "
    "DistributedDataParallel.__init__",
    "The program is one process with one device, which holds and runs only a part of the model.",
)
NO_REENTRY = Patch(
    "torch",
    "CheckpointFunction.apply",
    "A reentrant checkpoint hides a layer's graph, so the model could not be cut after any layer that has one.",
)
OWN_GPU = Patch(
    "os",
    "os.putenv _Environ.__setitem__ _Environ.__contains__ _Environ.setdefault _Environ.get _Environ.update",
    "A program that sets CUDA_VISIBLE_DEVICES would put all stages on one GPU.",
)
PROMPTS = Patch(
    "builtins",
    "builtins.input",
    "The launcher shows only whole lines, and a stage that repeats the program's start needs the same answers.",
)
PRIVATE_FILES = Patch(
    "os",
    "builtins.open os.stat os.lstat os.access os.chdir os.listxattr os.chmod os.utime os.truncate os.setxattr os.mkdir "
    "os.symlink os.remove os.unlink os.rmdir os.listdir os.scandir os.rename os.replace shutil.rmtree sqlite3.connect "
    "os.link os.readlink tempfile.mkdtemp tarfile.bltn_open bz2._builtin_open "
    "serialization._open_zipfile_writer safetensors.save_file safetensors.load_file",
    "A serving stage that imports the program's modules or repeats its start would change the program's files.",
)
STAGE_UPDATES = Patch(
    "torch",
    "Optimizer.step Optimizer8bit.get_state_buffer clip_grad._get_total_norm clip_grad._clip_grads_with_norm_",
    "Each operator on each remote weight costs the host time, and paged state would lie on the program's GPU.",
)
INTACT_CHECKPOINTS = Patch(
    "torch",
    "torch.save",
    "After a refusal or a lost stage, it would empty the last checkpoint before it fails to fetch the weights.",
)
MUTED_OUTPUT = Patch(
    "io",
    "BufferedWriter.write builtins.open Logger.callHandlers warnings.showwarning FileWriter.add_event Run._log",
    "Trial calls, and the code between the layers on a serving stage, would repeat what a forward prints and logs.",
)
PADDED_POSITIONS = Patch(
    "torch",
    "TransformerEncoder.forward",
    "It zeroes padded positions only on a path that replay and remote tensors turn off.",
)
SILENT_TRACKERS = Patch(
    "torch",
    "writer.FileWriter",
    "A serving stage may run the start of the program too, and would leave a second TensorBoard log.",
)
GENERATION_WITHOUT_CACHE = Patch(
    "transformers",
    "GenerationMixin.generate",
    "Each stage would fill a key-value cache only for its own layers.",
)
