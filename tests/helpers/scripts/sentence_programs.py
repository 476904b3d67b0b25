"""Ordinary programs of sentence-transformers. Arguments: an output directory, and the names of those to run."""

import json
import random
import sys
from pathlib import Path

import transformers
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.cross_encoder import CrossEncoder, CrossEncoderTrainer, CrossEncoderTrainingArguments
from sentence_transformers.cross_encoder.evaluation import CrossEncoderCorrelationEvaluator
from sentence_transformers.sentence_transformer import losses
from sentence_transformers.sentence_transformer.evaluation import EmbeddingSimilarityEvaluator

from datasets import Dataset

ARGUMENTS = {"max_steps": 4, "optim": "sgd", "learning_rate": 0.05, "logging_steps": 1, "save_steps": 2}
ARGUMENTS |= {"eval_strategy": "steps", "eval_steps": 2, "use_cpu": True, "disable_tqdm": True, "report_to": []}


def texts(seed):
    draw = random.Random(seed)
    return [" ".join(draw.choices("abc", k=draw.randint(3, 9))) for _ in range(16)]


SCORED = {"first": texts(0), "second": texts(1), "score": [number / 16 for number in range(16)]}
TRIPLETS = {"anchor": texts(2), "positive": texts(3), "negative": texts(4)}


def embedding_trainer(out, model, data, loss, **more):
    arguments = SentenceTransformerTrainingArguments(out, **ARGUMENTS)
    return SentenceTransformerTrainer(model, arguments, train_dataset=data, eval_dataset=data, loss=loss, **more)


def evaluator(out):
    model = SentenceTransformer("tiny", device="cpu")
    loss = losses.MultipleNegativesRankingLoss(model)
    similarity = EmbeddingSimilarityEvaluator(*SCORED.values())
    return embedding_trainer(out, model, Dataset.from_dict(TRIPLETS), loss, evaluator=similarity)


def cross_encoder(out):
    model = CrossEncoder("tiny", num_labels=1, device="cpu")
    pairs = list(zip(SCORED["first"], SCORED["second"], strict=True))
    return CrossEncoderTrainer(
        model,
        CrossEncoderTrainingArguments(out, **ARGUMENTS),
        train_dataset=Dataset.from_dict(SCORED),
        evaluator=CrossEncoderCorrelationEvaluator(pairs, SCORED["score"]),
    )


def two_data_sets(out):
    model = SentenceTransformer("tiny", device="cpu")
    data = {"scored": Dataset.from_dict(SCORED), "triplets": Dataset.from_dict(TRIPLETS)}
    loss = {"scored": losses.CosineSimilarityLoss(model), "triplets": losses.MultipleNegativesRankingLoss(model)}
    return embedding_trainer(out, model, data, loss)


def matryoshka(out):
    model = SentenceTransformer("tiny", device="cpu")
    loss = losses.MatryoshkaLoss(model, losses.MultipleNegativesRankingLoss(model), [16, 8, 4])
    return embedding_trainer(out, model, Dataset.from_dict(TRIPLETS), loss)


def softmax(out):
    """The loss has a classifier of its own."""
    model = SentenceTransformer("tiny", device="cpu")
    data = Dataset.from_dict({"first": texts(0), "second": texts(1), "label": [number % 3 for number in range(16)]})
    return embedding_trainer(out, model, data, losses.SoftmaxLoss(model, 16, 3))


def main(directory, *names):
    for name in names:
        out = Path(directory, name)
        transformers.set_seed(0)
        trainer = globals()[name](str(out))
        trainer.train()
        trainer.model.save_pretrained(str(out / "final"))
        if trainer.is_world_process_zero():
            (out / "log.json").write_text(json.dumps(trainer.state.log_history))


if __name__ == "__main__":
    main(*sys.argv[1:])
