"""Fine-tune a pretrained language model on a text, fully or with LoRA.

finetune_plain.py is an ordinary PyTorch script. finetune.py differs in a few lines, and trains on several workers:

    offbeat launch --workers 3 --out runs/finetune examples/finetune.py
    offbeat launch --workers 3 --out runs/lora examples/finetune.py --lora 8

Either way, the result is a folder that ``from_pretrained`` loads. It needs transformers, and for LoRA peft.
"""

import argparse
from pathlib import Path

import torch
from data import shakespeare_text
from torch import nn
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

DEVICE = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else "cpu"


def pieces(text: str, model: str, count: int, context: int) -> torch.Tensor:
    """The first ``count`` pieces of the text, as tokens. [count, context]"""
    tokens = AutoTokenizer.from_pretrained(model)(text, verbose=False).input_ids
    if len(tokens) < count * context:
        raise SystemExit(f"the text has {len(tokens):,} tokens, and {count * context:,} are needed: lower --examples")
    return torch.tensor(tokens[: count * context]).view(count, context)


@torch.no_grad()
def validation_loss(model: nn.Module, tokens: torch.Tensor) -> float:
    model.eval()
    loss = sum(float(model(x, labels=x).loss) for x in tokens.to(DEVICE).split(1)) / len(tokens)
    model.train()
    return loss


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="a name or a folder")
    parser.add_argument("--text", type=Path, help="a file to train on; default: tiny Shakespeare")
    parser.add_argument("--lora", type=int, default=0, help="rank of the adapters; 0: train all weights")
    parser.add_argument("--epochs", type=int, default=1)
    parser.add_argument("--examples", type=int, default=96, help="number of pieces of the text to train on")
    parser.add_argument("--validation", type=int, default=8, help="number of further pieces to validate on")
    parser.add_argument("--context", type=int, default=64, help="tokens in a piece")
    parser.add_argument("--batch", type=int, default=2, help="pieces in a minibatch")
    parser.add_argument("--lr", type=float, help="default: 1e-4, with LoRA 1e-3")
    args = parser.parse_args()

    torch.manual_seed(0)
    text = args.text.read_text("utf-8") if args.text else shakespeare_text()
    train, valid = pieces(text, args.model, args.examples + args.validation, args.context).tensor_split([args.examples])
    loader = DataLoader(train, batch_size=args.batch, shuffle=True)
    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32).to(DEVICE)
    if args.lora:
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(r=args.lora, lora_alpha=2 * args.lora, task_type="CAUSAL_LM"))
    print(f"before: validation loss {validation_loss(model, valid):.4f}", flush=True)

    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, args.lr or (1e-3 if args.lora else 1e-4), fused=True)
    for epoch in range(args.epochs):
        for x in loader:
            x = x.to(DEVICE)
            loss = model(x, labels=x).loss
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        print(f"epoch {epoch}: validation loss {validation_loss(model, valid):.4f}", flush=True)
    model.save_pretrained("runs/finetune-plain")


if __name__ == "__main__":
    main()
