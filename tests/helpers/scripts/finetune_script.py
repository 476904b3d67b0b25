"""A QLoRA fine-tune with the habits of a real script, and the plain loop that it must equal.

It has a model on the meta device, gradient checkpointing, a stream, its own AdamW and scheduler, clipping and metrics.
The logging rank kills itself once at each step in $KILL_AT.
"""

import json
import os
import signal
from pathlib import Path

import torch
import transformers as hf

from tests.helpers.scripts.qlora_script import adapter, on_meta, pretrained, with_lora

GLOBAL_BATCH = 8
STEPS = 12
EVAL_STEPS = 4
MAX_NORM = 0.1
TOKENS = torch.randint(32, (GLOBAL_BATCH * STEPS + 5, 6), generator=torch.Generator().manual_seed(0))
LABELS = torch.where(torch.arange(6) <= TOKENS[:, :1] % 4, -100, TOKENS)  # prompts of several lengths
HELD_OUT = slice(-5, None)


def rows(which: slice) -> list[dict[str, torch.Tensor]]:
    return [{"input_ids": row, "labels": labels} for row, labels in zip(TOKENS[which], LABELS[which], strict=True)]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(rows(slice(GLOBAL_BATCH * STEPS)))


class Kill:
    def on_log(self, args, state, control, **kwargs):
        mark = Path(f"killed-{state.global_step}")
        if str(state.global_step) in os.environ.get("KILL_AT", "").split() and not mark.exists():
            mark.touch()
            os.kill(os.getpid(), signal.SIGKILL)


def prepared(base):
    base.gradient_checkpointing_enable({"use_reentrant": False})
    model = with_lora(base)
    optimizer = torch.optim.AdamW([each for each in model.parameters() if each.requires_grad], lr=0.01, eps=1e-4)
    return model, optimizer, hf.get_linear_schedule_with_warmup(optimizer, 2, STEPS)


def plain_run() -> tuple[dict[str, torch.Tensor], dict[str, float]]:
    """Return the adapter and the last metrics."""
    model, optimizer, scheduler = prepared(pretrained("nf4"))
    for step in range(STEPS):
        batch = slice(step * GLOBAL_BATCH, (step + 1) * GLOBAL_BATCH)
        optimizer.zero_grad()
        model.train()(input_ids=TOKENS[batch], labels=LABELS[batch]).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), MAX_NORM)
        optimizer.step()
        scheduler.step()
    output = model(input_ids=TOKENS[HELD_OUT], labels=LABELS[HELD_OUT])
    return adapter(model.state_dict()), {"eval_loss": output.loss.item(), "eval_top": output.logits.max().item()}


def main() -> None:
    import heturun

    model, optimizer, scheduler = prepared(on_meta("nf4"))
    result = heturun.fit(
        model, Stream(), val=rows(HELD_OUT), init="base", optimizer=optimizer, scheduler=scheduler, max_steps=STEPS,
        clip_grad_norm=MAX_NORM, eval_steps=EVAL_STEPS, compute_metrics=lambda p: {"top": p.predictions.max()},
        callbacks=[Kill()], disp_batches=1,
    )  # fmt: skip
    result.export("adapter")
    if result.is_main:
        Path("metrics.json").write_text(json.dumps(result.metrics))


if __name__ == "__main__":
    main()
