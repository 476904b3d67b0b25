"""Tokens and passwords in a command: how they are found, and that `heturun top` and printed jobs do not show them."""

import shlex

import pytest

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


def test_a_message_keeps_the_ordinary_words_that_happen_to_be_a_keys_value():
    secrets = secrets_in(["--text_key", "validation", "--api_key", "abc12345"])
    assert hide_secrets("the validation refused abc12345", secrets) == "the validation refused ***"


def test_top_lists_a_job_without_its_token(tmp_path):
    server = serve_status(tmp_path, ["train.py", "--hub_token", "hf_abc"], lambda seconds: None)
    server.close()
    assert "train.py --hub_token '***'" in (tmp_path / FILE).read_text()
