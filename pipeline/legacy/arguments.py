"""Keyword arguments and fields of earlier releases that were renamed."""

from __future__ import annotations

from types import ModuleType

_ENTRY = {"home": "entry_point"}
_CRITERION = {"wording": "log_format"}
_SAMPLER = {"least": "min_samples", "begun": "start_position"}

# Module -> class -> old name -> current name. An old name works in the constructor, and as an attribute.
OLD_FIELDS: dict[str, dict[str, dict[str, str]]] = {
    "pipeline.core.topologies.registry": {"TopologyEntry": _ENTRY},
    "pipeline.datasets.registry": {"DatasetEntry": {**_ENTRY, "photos": "imagenet_style"}},
    "pipeline.loading.sampler": {"TrainSampler": _SAMPLER},
    "pipeline.models.criterion": {"Classification": _CRITERION, "BertPretraining": _CRITERION, "NextWord": _CRITERION},
    "pipeline.stage.stage": {"Stage": {"snapshot": "copy_state"}},
    "pipeline.sync.compression.registry": {"CompressorEntry": _ENTRY},
    "pipeline.sync.registry": {"SynchroniserEntry": _ENTRY},
    "pipeline.train.plan": {
        "Task": {
            "photos": "imagenet_style",
            "pace": "emulated_timing",
            "listen": "make_writer",
            "keep": "on_epoch_end",
        },
        "RunPlan": {"shape": "spec", "least": "min_samples"},
    },
    "pipeline.zoo.registry": {"Model": _ENTRY},
}

# Module -> function, or Class.method -> old keyword -> current keyword.
OLD_KEYWORDS: dict[str, dict[str, dict[str, str]]] = {
    "pipeline.compat.sgd_for_vision.log_format": {"VisionLogger.__init__": {"wording": "line_format"}},
    "pipeline.train.plan": {"make_sampler": _SAMPLER},
    "pipeline.transport": {"choose_transport": {"laps": "stages_per_worker"}},
}


def add_old_arguments(module: ModuleType) -> None:
    """Let the classes and functions of a module that has just been loaded take their old keywords."""
    from pipeline.legacy.renamed import renamed_fields, renamed_keywords, wrapped_field  # `import pipeline` stays cheap

    for class_name, new_names in OLD_FIELDS.get(module.__name__, {}).items():
        renamed_fields(**new_names)(getattr(module, class_name))
    for path, new_names in OLD_KEYWORDS.get(module.__name__, {}).items():
        class_name, _, name = path.rpartition(".")
        owner = getattr(module, class_name) if class_name else module
        setattr(owner, name, renamed_keywords(**new_names)(getattr(owner, name)))
    if module.__name__ == "pipeline.train.plan":
        wrapped_field("settings", "decisions", module.Decisions)(module.RunPlan)
