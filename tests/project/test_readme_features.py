"""`make test-ci` runs a real job for every feature that the README names."""

import re

import pytest

from heturun.commands import COMMANDS
from tests.conftest import ROOT
from tests.helpers.plugins.tiers import ALL_TESTS, tier_of

README = " ".join((ROOT / "README.md").read_text().split())
CI_TIERS = ("quick", "ci")
ALGORITHM = "test_two_pipelines_of_two_stages_follow_the_recurrence"

# The start of a test's name -> the README's words for the features that its job runs.
FEATURES = {
    "test_the_readme_script_trains_and_exports": ["heturun.fit", "result.export", "--placement"],
    "test_a_script_gives_the_results_of_the_stock_class[2x1-causal]": ["heturun.Trainer"],
    "test_a_script_gives_the_results_of_the_stock_class[2x1-sft]": ["TRL"],
    "test_an_unchanged_program_has_the_stock_results[heturun-best_model]": ["--trainer"],
    "test_an_unchanged_loop_saves_the_stock_checkpoint[itself]": ["--split"],
    "test_a_ddp_script_has_the_gradient_of_one_process": ["--ddp"],
    "test_unequal_shares_equal_one_process_on_each_sample_once": ["heturun.ddp"],
    "test_the_trl_command_equals_the_stock_script": ["trl sft", "--config"],
    "test_chats_become_an_adapter_that_loads_without_heturun": ["examples/finetune_chat.yaml", "--dataset_name"],
    "test_every_scenario_passes_on_cpus": ["heturun doctor", "--train"],
    "test_a_habit_in_an_own_loop_on_two_stages": ["heturun.Pipeline", "your own loop", "hooks and state"],
    "test_a_real_fine_tune_equals_a_plain_loop": ["QLoRA", "only its own stage of the weights"],
    "test_an_own_loop_evaluates_predicts_and_saves": ["Metrics, predictions"],
    "test_stages_generate_what_the_whole_model_does": ["generation"],
    "test_the_readme_trains_resnet_50_on_photographs": [
        "ResNet-50 on [ImageNet]",
        "--preset --dataset --data",
        "--log-style",  # a preset logs in the style "steps"
    ],
    "test_two_stages_follow_the_recipe": ["--model --image-size --batch-size --epochs --lr-schedule"],
    "test_readme_command_of_another_system_runs[sdpipe/resnet50-preduce]": ["SDPipe"],
    "test_the_readmes_bert_command_trains_validates_and_saves_by_steps": [
        "train_bert.py",
        "--checkpoint --resume",
    ],
    "test_readme_command_of_another_system_runs[chocosgd/": ["ChocoSGD"],
    "test_readme_command_of_another_system_runs[mxnet/": ["MXNet"],
    "test_every_rank_runs_on_the_host_that_the_layout_names": ["List the hosts"],
    "test_a_submitted_pipeline_across_two_nodes": ["Slurm"],
    "test_a_pipeline_across_two_pods": ["Kubernetes"],
    "test_a_job_under_mpirun_equals_a_plain_loop": ["mpirun"],
    f"{ALGORITHM}[default]": ["all-reduce", "torchrun", "1F1B"],
    f"{ALGORITHM}[pipedream]": ["PipeDream", "--pipeline"],
    f"{ALGORITHM}[interleaved]": ["interleaved"],
    f"{ALGORITHM}[1f1b-v]": ["V schedules"],
    f"{ALGORITHM}[hetpipe]": ["HetPipe"],
    "test_two_pipelines_average_as_recorded[adpsgd]": ["--adpsgd"],
    "test_two_pipelines_average_as_recorded[overlapped_preduce]": ["--overlap-sync"],
    f"{ALGORITHM}[local_sgd]": ["--local-sgd"],
    f"{ALGORITHM}[parallel_choco]": ["gossip"],
    f"{ALGORITHM}[ef_sgd]": ["gradient compressors", "--sync --compressor"],
    f"{ALGORITHM}[dist_sync]": ["parameter servers"],
    "test_replicas_are_equal_and_follow_a_plain_loop": ["partial reduce", "--preduce"],
    "test_fit_validates_and_exports_the_anchor": ["Streaming DiLoCo"],
    "test_compressed_stages_follow_the_uncompressed_losses": ["--activation-compression"],
    "test_one_worker_beside_three_trains_as_a_plain_loop_does": ["unequal pipelines", "--microbatches"],
    "test_dry_run_profile_simulate_and_plan_train_nothing": ["heturun plan", "heturun simulate"],
    "test_compare_runs_each_variant": ["heturun compare", "--run --out"],
    "test_the_new_launcher_resumes_at_the_step": ["heturun join", "snapshots", "--replan --listen --key-file"],
    "test_a_relayed_pipeline_across_three_hosts_equals_a_plain_loop": ["--relay --invite --public-address --export"],
    "test_a_stage_that_turns_slow_gets_fewer_blocks": ["slows down", "--hetero"],
    "test_a_job_whose_every_process_is_signalled_twice_resumes_bit_for_bit": ["spot instances", "checkpoints"],
    "test_all_reduce_job_restarts_from_its_checkpoint": ["--max-restarts"],
    "test_killed_stage_drops_its_pipeline_and_the_others_finish": ["the remaining pipelines continue"],
    "test_weights_show_in_a_capture_only_without_encryption": ["Elastic replicas encrypt"],
    "test_a_job_on_gpus_has_the_losses_of_the_cpu": ["simulated GPU"],
}


def listed_features():
    features = set()
    for phrases in FEATURES.values():
        for phrase in phrases:
            features.update(phrase.split() if phrase.startswith("--") else [phrase])
    return features


def test_every_flag_subcommand_and_function_of_the_readme_is_listed():
    flags = re.findall(r"(?<![\w-])--[a-z][a-z_-]+", README)
    subcommands = re.findall(rf"heturun (?:{'|'.join(COMMANDS)})\b", README)
    functions = re.findall(r"heturun\.\w+", README)
    assert {*flags, *subcommands, *functions} - listed_features() == set()


def test_ci_runs_the_job_of_every_feature(request):
    options = request.config.option
    if options.file_or_dir or options.keyword or options.markexpr or options.deselect or options.lf:
        pytest.skip("needs the whole suite to be collected")
    tests = request.config.stash[ALL_TESTS]
    jobs = [test.name for test in tests if test.get_closest_marker("integration") and tier_of(test) in CI_TIERS]
    assert [name for name in FEATURES if not any(job.startswith(name) for job in jobs)] == []
