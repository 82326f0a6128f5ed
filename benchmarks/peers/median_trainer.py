"""The job of `benchmarks.median`: a program for a Hugging Face Trainer that does not know offbeat, or a loop for DDP."""

import argparse
import math
import time
from contextlib import nullcontext
from typing import Any

import torch
from torch import distributed, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

from benchmarks.peers.starting_line import FOLDER, OWNER, RANK, SIZE, hand_in, report_ready, wait_for_all
from benchmarks.support.divided import share_of
from benchmarks.support.four_bits import FourBits, four_bit_hook
from benchmarks.support.links import TIMED
from benchmarks.support.median_job import CLIP, PADDING, RATE, WORKLOADS, Example, SleepingModel, Spells, collate
from benchmarks.support.namespaces import bytes_sent

BUCKETS = 16
"""The pieces of a gradient that DDP sends."""
EVALUATED = 0.1
"""An evaluation has this share of the texts that the run trains on."""


class Tally:
    """When this PC has computed each micro-batch, when it has seen each step end, and what all PCs had sent by then."""

    def __init__(self, model: SleepingModel, examples: list[Example], warm_up: int) -> None:
        size = model.workload.batch * model.workload.accumulation
        self.passes = list[list[float]]()  # the begin, the end and the step of each
        self.ends = list[float]()
        self.sent = list[int]()
        self._steps = {tuple(example["input_ids"]): k // size + 1 for k, example in enumerate(examples)}
        self._warm_up = warm_up
        model.on_pass = self._begin_pass
        model.layers[0].up.weight.register_hook(self._end_pass)

    def _begin_pass(self, input_ids: torch.Tensor) -> None:
        if torch.is_grad_enabled():
            text, now = input_ids[0], time.perf_counter()
            self.passes.append([now, now, self._steps[tuple(text[text != PADDING].tolist())]])

    def _end_pass(self, _: torch.Tensor) -> None:
        self.passes[-1][1] = time.perf_counter()

    def end_step(self) -> None:
        self.ends.append(time.perf_counter())
        self.sent.append(0 if RANK else bytes_sent(OWNER))
        if RANK == 0 and len(self.ends) == self._warm_up:
            (FOLDER / TIMED).touch()


def evaluated_steps(args: argparse.Namespace) -> list[int]:
    """The steps after which the run evaluates, evenly spread over the timed ones."""
    timed, count = args.steps - args.warm_up, args.evaluations
    return [args.warm_up + timed * (2 * k + 1) // (2 * count) for k in range(count)]


def held_out(model: SleepingModel, args: argparse.Namespace) -> list[Example]:
    return model.workload.examples(math.ceil(EVALUATED * args.steps), args.seed + 1)


def with_trainer(model: SleepingModel, examples: list[Example], tally: Tally, args: argparse.Namespace) -> None:
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Stopwatch(TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            if RANK:  # if steps are shared, its first one begins only after the first PC's has
                report_ready()

        def on_step_begin(self, *_: Any, **__: Any) -> None:
            if not tally.passes:
                wait_for_all()

        def on_step_end(self, _: Any, state: Any, control: Any, **__: Any) -> None:
            tally.end_step()
            control.should_evaluate = state.global_step in evaluated_steps(args)

    schedule = {"max_steps": args.steps, "learning_rate": RATE, "max_grad_norm": CLIP}
    data = dict.fromkeys(("per_device_train_batch_size", "per_device_eval_batch_size"), model.workload.batch)
    data |= {"gradient_accumulation_steps": model.workload.accumulation, "train_sampling_strategy": "sequential"}
    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
    settings = TrainingArguments(str(FOLDER / f"out-{RANK}"), use_cpu=True, **schedule, **data, **quiet)
    Trainer(model, settings, collate, examples, held_out(model, args), callbacks=[Stopwatch()]).train()


def with_ddp(model: SleepingModel, examples: list[Example], tally: Tally, args: argparse.Namespace) -> None:
    """Take the Trainer's steps. A Trainer's own DDP would be slower: it needs equal shares, and has larger buckets."""
    distributed.init_process_group("gloo")
    megabytes = 4 * args.parameters / BUCKETS / 2**20
    wrapped = nn.parallel.DistributedDataParallel(model, bucket_cap_mb=megabytes, init_sync=False)
    if args.ddp == "equal":
        wrapped.register_comm_hook(FourBits(), four_bit_hook)
    else:
        wrapped.register_comm_hook(None, fp16_compress_hook)
    divide = model.workload.by_length if args.ddp == "equal" else model.workload.by_count
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer, batch = torch.optim.AdamW(trained, weight_decay=0.0, fused=True), model.workload.batch
    size, evaluated = batch * model.workload.accumulation, held_out(model, args)
    steps = [examples[step * size : (step + 1) * size] for step in range(args.steps)]
    shares = [divide(texts, args.speeds, RANK) for texts in steps]
    wait_for_all()
    for step, (texts, own) in enumerate(zip(steps, shares, strict=True)):
        tokens = sum(len(text["input_ids"]) for text in texts) / SIZE  # DDP averages over the PCs
        for micro_batch in own:
            with nullcontext() if micro_batch is own[-1] else wrapped.no_sync():
                wrapped(**collate(micro_batch), num_items_in_batch=tokens)["loss"].backward()
        nn.utils.clip_grad_norm_(trained, CLIP)
        optimizer.param_groups[0]["lr"] = RATE * (1 - step / args.steps)
        optimizer.step()
        optimizer.zero_grad()
        tally.end_step()
        if step + 1 in evaluated_steps(args):
            with torch.no_grad():
                for k in share_of(RANK, len(evaluated) // batch, args.speeds):
                    model(**collate(evaluated[k * batch : (k + 1) * batch]))
            distributed.barrier()
    distributed.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("workload", choices=WORKLOADS)
    for name in "steps", "warm_up", "evaluations", "seed", "parameters":
        parser.add_argument(name, type=int)
    parser.add_argument("speeds", type=float, nargs="+")
    parser.add_argument("--slowed", type=float, default=1.0)
    parser.add_argument("--ddp", choices=("stock", "equal"))
    args = parser.parse_args()

    torch.manual_seed(args.seed)
    spells = Spells(args.slowed, f"{args.seed} {RANK}")
    model = SleepingModel(WORKLOADS[args.workload], args.parameters, args.speeds[RANK], spells)
    examples = model.workload.examples(args.steps, args.seed)
    tally = Tally(model, examples, args.warm_up)
    (with_ddp if args.ddp else with_trainer)(model, examples, tally, args)
    model.speed = math.inf
    with torch.no_grad():
        loss = None if RANK else float(model(**collate(held_out(model, args)))["loss"])
    trained = sum(weight.numel() for weight in model.parameters() if weight.requires_grad)
    hand_in(ends=tally.ends, sent=tally.sent, parameters=trained, passes=tally.passes, loss=loss)


if __name__ == "__main__":
    main()
