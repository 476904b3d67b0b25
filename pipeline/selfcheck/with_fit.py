"""`heturun.fit` on a language model, against a plain PyTorch loop."""

import json
import os
from pathlib import Path
from typing import Any, ClassVar, override

import torch
from torch import Tensor
from torch.utils.data import default_collate

from pipeline.api.quantize import quantize
from pipeline.core.all_reduce_codecs import BF16, INT8, PRETEND_HOSTS
from pipeline.selfcheck.experiment import (
    LEARNING_RATE,
    STEPS,
    Experiment,
    Outcome,
    fit_with_sgd,
    trained_weights,
    updates_between,
)
from pipeline.selfcheck.tiny_model import VOCABULARY_SIZE, four_bits, hf, language_model, token_rows, with_lora


class Fit(Experiment):
    """Compares the weights and the validation loss."""

    flags = f"{Experiment.flags} --pipeline 1f1b"

    @override
    def reference(self) -> Outcome:
        model = self._build().to(self.device, torch.float32)
        updates = self._train_in_a_loop(model)
        with torch.no_grad():
            loss = self._loss(model.eval(), token_rows(self.global_batch_size))
        return Outcome(updates, {"the validation loss": loss.cpu()})

    @override
    def run(self) -> Outcome:
        model = self._build()
        initial = trained_weights(model)
        result = fit_with_sgd(model, self._rows(), val=token_rows(self.global_batch_size))
        return Outcome(updates_between(initial, result.weights), {"the validation loss": torch.tensor(result.val_loss)})

    def _build(self) -> Any:
        return language_model(self.num_stages)

    def _rows(self) -> list[dict[str, Tensor]]:
        return token_rows(STEPS * self.global_batch_size)

    def _loss(self, model: Any, rows: list[dict[str, Tensor]]) -> Any:
        batch = {name: tensor.to(self.device) for name, tensor in default_collate(rows).items()}
        return model(**batch).loss

    def _train_in_a_loop(self, model: Any) -> dict[str, Tensor]:
        """Train the model in a plain loop, and return the change of each weight."""
        initial = trained_weights(model)
        optimizer = torch.optim.SGD([model.get_parameter(name) for name in initial], lr=LEARNING_RATE)
        rows = self._rows()
        model.train()
        for first in range(0, len(rows), self.global_batch_size):
            optimizer.zero_grad()
            self._loss(model, rows[first : first + self.global_batch_size]).backward()
            optimizer.step()
        return updates_between(initial, trained_weights(model))


class CompressedAllReduce(Fit):
    """The replicas count as at least two hosts. They must stay near the exact loop, and send fewer bytes."""

    codec: ClassVar[str]
    largest_share: ClassVar[float]  # most bytes sent between hosts, as a fraction of an exact all-reduce's
    saving = "the bytes that compression saves"

    @override
    def reference(self) -> Outcome:
        return Outcome(super().reference().updates, {self.saving: torch.tensor(1.0)})

    @override
    def run(self) -> Outcome:
        os.environ[PRETEND_HOSTS] = "2"
        try:
            _, exact_bytes = self._fit("none")
            updates, sent_bytes = self._fit(self.codec)
        finally:
            del os.environ[PRETEND_HOSTS]
        is_compressed = 0 < sent_bytes <= self.largest_share * exact_bytes
        return Outcome(updates, {self.saving: torch.tensor(float(is_compressed))})

    def _fit(self, compressor: str) -> tuple[dict[str, Tensor], int]:
        """Return the updates and the bytes between hosts, which only the main rank has."""
        model = self._build()
        initial = trained_weights(model)
        result = fit_with_sgd(model, self._rows(), compressor=compressor, out="codec", no_plots=True)
        if not result.is_main:
            return {}, 0
        totals = json.loads(Path("codec/summary.json").read_text())["totals"]
        return updates_between(initial, result.weights), totals.get("bytes_between_hosts", 0)


class Int8AllReduce(CompressedAllReduce):
    """One int8 message per host."""

    codec = INT8
    largest_share = 0.3


class Bfloat16AllReduce(CompressedAllReduce):
    """Buckets in bfloat16."""

    codec = BF16
    largest_share = 0.55


class ChunkedV(Fit):
    """The first worker has both ends of the model, and never the whole logits."""

    flags = f"{Experiment.flags} --pipeline 1f1b-v --chunked-loss on"


class Bfloat16(Fit):
    """Stochastic rounding must follow a reference that trains the same initial weights in float32."""

    @override
    def _build(self) -> Any:
        model = super()._build().bfloat16()
        for name, parameter in model.named_parameters():
            if "norm" in name:  # near 1, one step of bfloat16 is far more than these updates
                parameter.requires_grad_(False)
        return model


class Qlora(Fit):
    """Each stage reads and quantises its own weights. Compares the adapters, and the logits of `generate`."""

    base = "qlora-base"

    @override
    def reference(self) -> Outcome:
        self._build().save_pretrained(self.base)
        options = {"quantization_config": four_bits(), "device_map": {"": self.device}}
        model = self._with_adapters(hf.AutoModelForCausalLM.from_pretrained(self.base, use_kernels=False, **options))
        updates = self._train_in_a_loop(model)
        return Outcome(updates, self._generated_logits(model.eval().generate, self.device))

    @override
    def run(self) -> Outcome:
        self._build().save_pretrained(self.base)
        with torch.device("meta"):
            model = self._build()
        model = self._with_adapters(quantize(model, four_bits()))
        initial = trained_weights(model)
        result = fit_with_sgd(model, self._rows(), init=self.base)
        logits = self._generated_logits(result.generate, torch.device("cpu"))
        return Outcome(updates_between(initial, result.weights), logits)

    def _with_adapters(self, model: Any) -> Any:
        return with_lora(model, rank=8, targets=["v_proj", "down_proj"])

    def _generated_logits(self, generate: Any, device: torch.device) -> dict[str, Tensor]:
        prompt = torch.arange(3, 8, device=device).unsqueeze(0)
        output = generate(
            input_ids=prompt,
            attention_mask=torch.ones_like(prompt),
            max_new_tokens=3,
            suppress_tokens=list(range(VOCABULARY_SIZE - 1)),  # else rounding could choose between two likely tokens
            return_dict_in_generate=True,
            output_logits=True,
        )
        return {"the logits of generate": torch.cat(output.logits).cpu()}
