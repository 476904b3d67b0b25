"""Tokens and passwords in a command: how they are found, and that `heturun top` and printed jobs do not show them."""

import shlex
from contextlib import redirect_stdout

import pytest

from heturun.commands.run import main
from heturun.launch.credentials import hide_secrets, secrets_in, without_secrets
from heturun.launch.supervisor.status_server import FILE, serve_status


@pytest.mark.parametrize(
    "pattern",
    [
        "train.py --hub_token {} --lr 1",
        "train.py --hub-token={}",
        "train.py --apiKey {} -password {}",
        "train.py +wandb.api_key={} lr=1",
        "env HF_TOKEN={} python3 train.py",
        "heturun --env=HF_TOKEN={} train.py",
        "bash -c 'python3 train.py --token {} --lr 1'",
        "train.py --data=https://{}@host/set",
        "train.py --header 'Authorization: Bearer {}' -H 'authorization: Basic {}'",
        "train.py '--header=X-Api-Key: {}' --header PRIVATE-TOKEN:{}",
        """train.py --hub '{"user": "me", "token": "{}", "more": {"api_key":"{}"}, "eos_token": "</s>"}'""",
        """train.py --headers "{'Authorization': 'Bearer {}'}" 'wandb={project: a, api_key: {}}'""",
        r"""bash -c 'train.py --hub "{\"token\": \"{}\"}" --lr 1'""",
        "train.py --data 'https://host/set?token={}&split=train' --val=https://host/v?a=1&access_token={}",
        "train.py --data 'https://host/set?sv=2022&sig={}' --val 's3://b/v?X-Amz-Signature={}#part'",
    ],
)
def test_a_secret_is_found_however_it_is_typed(pattern):
    typed = shlex.split(pattern.replace("{}", "k:3y"))
    assert without_secrets(typed) == shlex.split(pattern.replace("{}", "***"))
    assert set(secrets_in(typed)) == {"k:3y"}


def test_a_token_of_hugging_face_is_known_by_its_form():
    assert without_secrets(["--login", f"hf_{34 * 'a'}", "hf_home"]) == ["--login", "***", "hf_home"]


def test_other_options_stay_as_typed():
    typed = "--tokenizer gpt2 --max_new_tokens 8 --eos_token </s> --key-file k --use_auth_token True --token --lr 1"
    assert without_secrets(typed.split()) == typed.split()


@pytest.mark.parametrize(
    "word",
    [
        '{"max_new_tokens": 8, "pad_token": "<pad>", "use_auth_token": true, "tokenizer": "gpt2"}',
        "https://host/set?split=train&tokenizer=gpt2&user=me@home",
        "Explain the key: a bearer of news",
        "layouts.py:monkey",
    ],
)
def test_other_json_urls_and_text_stay_as_typed(word):
    assert without_secrets(["--value", word]) == ["--value", word]


def test_a_message_keeps_the_ordinary_words_that_happen_to_be_a_keys_value():
    secrets = secrets_in(["--text_key", "validation", "--api_key", "abc12345"])
    assert hide_secrets("the validation refused abc12345", secrets) == "the validation refused ***"


def test_top_lists_a_job_without_its_token(tmp_path):
    server = serve_status(tmp_path, ["train.py", "--hub_token", "hf_abc"], lambda seconds: None)
    server.close()
    assert "train.py --hub_token '***'" in (tmp_path / FILE).read_text()


@pytest.mark.parametrize("kind", ["slurm", "k8s"])
@pytest.mark.parametrize(("flags", "mode"), [(["--hub_token", "hf_abc"], 0o600), (["--epochs", "2"], 0o644)])
def test_only_its_owner_can_read_a_printed_job_with_a_token(tmp_path, monkeypatch, kind, flags, mode):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    printed = tmp_path / "job.txt"
    with printed.open("w") as file, redirect_stdout(file):
        printed.chmod(0o644)
        assert main(["-w", "2", "--print", kind, "--ddp", "python3", "train.py", *flags]) == 0
    assert flags[1] in printed.read_text()
    assert printed.stat().st_mode & 0o777 == mode
