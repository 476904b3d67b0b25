"""A program for the stock Trainer that packs samples as Axolotl does, and hides other libraries' log as it does.

    packing_program.py NAME BATCH_SIZE

It trains with several packs in a batch, and with one long pack, and saves the weights and metrics in NAME.pt.
"""

import logging
import sys

import torch
import transformers
from torch.utils.data import DataLoader
from torch.utils.data._utils import fetch

ROWS = [[3 + (number * 7 + place * place) % 29 for place in range(3 + number % 4)] for number in range(48)]


class QuietLogger(logging.Logger):
    def __init__(self, name):
        super().__init__(name)
        self.addFilter(lambda record: record.levelno >= logging.WARNING)


class PackFetcher(fetch._BaseDatasetFetcher):
    def fetch(self, packs):
        return self.collate_fn([[self.dataset[index] for index in pack] for pack in packs])


def collate(packs):
    def joined(values_of, fill):
        rows = [torch.tensor([value for row in pack for value in values_of(row)]) for pack in packs]
        return torch.nn.utils.rnn.pad_sequence(rows, True, fill)

    return {
        "input_ids": joined(list, 0),
        "labels": joined(lambda row: [-100, *row[1:]], -100),
        "position_ids": joined(lambda row: range(len(row)), 0),
    }


class PackingTrainer(transformers.Trainer):
    has_one_row = False

    def packed(self, rows, size):
        packs = [list(range(start, start + 3)) for start in range(0, len(rows), 3)]
        batches = [packs[start : start + size] for start in range(0, len(packs), size)]
        if self.has_one_row:
            batches = [[[index for pack in batch for index in pack]] for batch in batches]
        return self.accelerator.prepare(DataLoader(rows, batch_sampler=batches, collate_fn=self.data_collator))

    def get_train_dataloader(self):
        return self.packed(self.train_dataset, self._train_batch_size)

    def get_eval_dataloader(self, eval_dataset=None):
        return self.packed(eval_dataset, 2)


def train(batch_size, *, has_one_row):
    transformers.set_seed(0)
    sizes = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 32}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=32, use_cache=False, **sizes))
    values = {"optim": "sgd", "learning_rate": 0.5, "num_train_epochs": 2, "gradient_accumulation_steps": 2}
    values |= {"save_strategy": "no", "use_cpu": True, "disable_tqdm": True, "report_to": []}
    args = transformers.TrainingArguments("out", per_device_train_batch_size=batch_size, **values)
    trainer = PackingTrainer(model, args, collate, train_dataset=ROWS)
    trainer.has_one_row = has_one_row
    loss = trainer.train().training_loss
    eval_loss = trainer.evaluate(ROWS[:12])["eval_loss"]
    weights = {name: value.detach().clone() for name, value in model.state_dict().items()}
    return {"weights": weights, "losses": torch.tensor([loss, eval_loss])}, trainer.is_world_process_zero()


if __name__ == "__main__":
    logging.setLoggerClass(QuietLogger)
    fetch._MapDatasetFetcher = PackFetcher
    results, are_main = zip(*(train(int(sys.argv[2]), has_one_row=each) for each in (False, True)), strict=True)
    if all(are_main):
        torch.save(results, f"{sys.argv[1]}.pt")
