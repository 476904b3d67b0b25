"""Train a little as one kind of program, and write the patches that the rank has used: KIND [SCRIPT] [FLAGS]"""

import os
import runpy
import sys
from pathlib import Path


def small_transformer():
    import torch
    from transformers import GPT2Config, GPT2LMHeadModel

    torch.manual_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=8, n_embd=8, n_layer=2, n_head=1))
    return model, [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (8, 8))]


def script():
    del sys.argv[0]
    try:
        runpy.run_path(sys.argv[0], run_name="__main__")
    except SystemExit as stop:
        assert not stop.code, stop.code


def hook():
    import torch

    from heturun.ddp import HookState, comm_hook

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
    model.register_comm_hook(HookState(model), comm_hook)
    for _ in range(2):
        model(torch.ones(2, 8)).sum().backward()
    torch.distributed.destroy_process_group()


def fit():
    import heturun

    heturun.fit(*small_transformer(), batch_size=4, max_steps=2)


def trainer():
    from transformers import Trainer, TrainingArguments

    model, rows = small_transformer()
    arguments = TrainingArguments("out", per_device_train_batch_size=4, max_steps=2, use_cpu=True, report_to=[])
    trainer = Trainer(model, arguments, train_dataset=rows)
    trainer.train()
    trainer.evaluate(rows)


def loop():
    import torch

    model, rows = small_transformer()
    optimizer = torch.optim.AdamW(model.parameters())
    for batch in torch.utils.data.DataLoader(rows, batch_size=4):
        model(**batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()


if __name__ == "__main__":
    globals()[sys.argv.pop(1)]()
    from pipeline.core import patches

    Path(f"patches-{os.getpid()}").write_text(" ".join(patches.used()))
