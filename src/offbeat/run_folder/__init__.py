"""Writes and reads the files in a run's folder. `storage` has the formats of snapshots and checkpoints.

    in the folder              what it is                                     module
    trace.jsonl                the record of each gradient and incident       `archive`
    snapshots/, frozen/        the host's state, from which a run resumes     `archive`
    workers/0/checkpoints/     the main worker's state in shared steps        `checkpoint_store` reads them for the host
    model.pt                   the result, as a ``state_dict``                `model_file`
    *.safetensors, *.json      the result, for transformers or PEFT           `model_file`

On a guest, `copy_writer` keeps a folder of the same kind up to date, so that the guest can take the run over. `weights`
reads a pretrained model that the host has on its own disk.

A write of the trace, a snapshot or a copy that fails is logged and retried, and does not stop the training.
"""
