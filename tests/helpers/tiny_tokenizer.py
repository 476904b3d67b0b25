"""A tokenizer that needs no download."""

from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast


def tiny_tokenizer():
    """Return one that encodes "a b c" as [2, 3, 4]."""
    words = Tokenizer(models.WordLevel({word: n for n, word in enumerate(["?", "_", *"abc"])}, unk_token="?"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=words, unk_token="?", pad_token="_")
