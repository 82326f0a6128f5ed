"""A tiny random model of SmolLM2's class, with a tokenizer and a text, in place of a download."""

from pathlib import Path

import torch
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

TEXT = "to be or not to be that is the question " * 100


def number_tokenizer() -> PreTrainedTokenizerFast:
    """A tokenizer whose words are the numbers below 40."""
    words = Tokenizer(models.WordLevel({str(k): k for k in range(40)}, "2"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="1", unk_token="2")


def save_tiny_model(folder: Path) -> list[str]:
    """Save model, tokenizer and text in ``folder``. Returns the arguments with which ``finetune.py`` trains on them."""
    words = {word: k for k, word in enumerate(sorted(set(TEXT.split())))}
    tokenizer = Tokenizer(models.WordLevel(words, unk_token="to"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=16, tie_word_embeddings=True, initializer_range=0.1, **sizes)
    LlamaForCausalLM(config).save_pretrained(folder)
    (folder / "text.txt").write_text(TEXT, "utf-8")
    return ["--model", str(folder), "--text", str(folder / "text.txt"), "--context", "8", "--lr", "0.01"]
