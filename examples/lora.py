"""An ordinary program for a Hugging Face Trainer. It teaches DistilGPT2 to turn orders into JSON, in a few minutes on a CPU.

offbeat launch --invite --trainer examples/lora.py
"""

import json
import random

from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    DataCollatorForLanguageModeling,
    Trainer,
    TrainingArguments,
    set_seed,
)

set_seed(0)  # all PCs need the same data
tokenizer = AutoTokenizer.from_pretrained("distilbert/distilgpt2", pad_token="<|endoftext|>")
model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", target_modules="all-linear", fan_in_fan_out=True))


def order():
    count, item = random.randrange(2, 99), random.choice(["lemons", "chairs", "red pencils", "books", "tents"])
    return tokenizer(f"Send {count} {item}. {json.dumps({'item': item, 'count': count})}\n")


args = TrainingArguments(
    "out", max_steps=80, learning_rate=2e-3, per_device_train_batch_size=4, gradient_accumulation_steps=4
)
collator = DataCollatorForLanguageModeling(tokenizer, mlm=False)
Trainer(model, args, collator, train_dataset=[order() for _ in range(1280)]).train()
