"""torchft's manager of a worker that is a replica group of one. A lighthouse decides which groups take part."""

import os
from datetime import timedelta

import torch.distributed as dist
from torch import nn
from torchft import Manager, ProcessGroupGloo

STORE = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)


def manager_of(net: nn.Module, patience: float) -> Manager:
    """The manager of this process. ``patience`` is the seconds of all its time-outs."""
    os.environ["TORCHFT_LIGHTHOUSE"] = f"http://127.0.0.1:{int(os.environ['MASTER_PORT']) + 1}"
    limit = timedelta(seconds=patience)
    return Manager(
        pg=ProcessGroupGloo(timeout=limit),
        load_state_dict=lambda state: net.load_state_dict(state["model"]),
        state_dict=lambda: {"model": net.state_dict()},
        min_replica_size=2,
        use_async_quorum=False,
        timeout=limit,
        quorum_timeout=limit,
        connect_timeout=limit,
        rank=0,
        world_size=1,
        store_addr="127.0.0.1",
        store_port=STORE.port,
        replica_id=f"worker-{os.environ['RANK']}",
        hostname="127.0.0.1",
    )
