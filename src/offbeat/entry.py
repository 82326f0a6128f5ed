"""How a process enters a run: `enter` joins it, and returns the `Driver` that the run's method needs.

    the method                          with a host                      without one
    has a server                        `Worker` over a `RemoteServer`   `Worker` over a `StandaloneServer`
    is that of the automatic mode       `ClockedWorker`, likewise        `ClockedWorker`, likewise
    has no server                       `Peer`                           `StandalonePeer`

A worker that does not know the method yet first tries to join as the worker of a server. If the host answers that its
method has none, it joins as a peer.
"""

import contextlib
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import cast

from torch import Tensor

from .auto.choice import Automatic
from .core.gossip import GossipMethod
from .core.method import Method, ServerMethod
from .core.periodic import PeriodicMethod
from .core.server import for_share, sends_shares
from .core.server_optimizer import served_with
from .kernels.home import Home
from .parameter_server.clocked import ClockedWorker
from .parameter_server.exchange import Exchange, RankExchange, RemoteServer
from .parameter_server.standalone import StandalonePeer, StandaloneServer
from .parameter_server.worker import Worker
from .peers.worker import Peer
from .run_folder.copy_writer import CopyWriter
from .runtime.protocol.hosting.admission import OtherKind, Parse
from .runtime.rendezvous import Rendezvous
from .runtime.worker.describe import Introduction
from .runtime.worker.dialing import Applicant, OwnModel
from .runtime.worker.driver import PLAIN, Conduct, Driver
from .runtime.worker.frozen import FrozenState
from .runtime.worker.gpus import describe_devices
from .runtime.worker.ranks import RankGroup
from .runtime.worker.run_copy import RunCopy
from .whole_steps.worker import Rounds

NO_METHOD = "method = None: pass one, or start the script with `offbeat launch --method NAME`"


def enter(
    run: Rendezvous,
    x0: Tensor | Home,
    method: Method | None,
    hello: Introduction,
    parse: Parse,
    log: logging.Logger,
    stopped: Callable[[], bool] = lambda: False,
    adapt: Callable[[Method], Method] = lambda method: method,
    ranks: RankGroup | None = None,
    frozen: FrozenState | None = None,
    copy: RunCopy | None = None,
    conduct: Conduct = PLAIN,
) -> Driver:
    """Join the run that ``run`` describes, or run alone if it names no host. Returns the worker's driver.

    Args:
        run: Where the run is, and how to join it.
        x0: The model's parameters: a vector [d], or their `Home`, for which the worker's state is in blocks.
        method: The run's method; None if the host is to name it.
        hello: Describes the model and the task.
        parse: Makes a method from its ``repr``.
        log: The worker's log.
        stopped: Returns whether the worker is asked to stop. It then makes no more attempts to connect.
        adapt: Puts this worker's own optimizer into the run's method. Raises ``ValueError`` if that is impossible.
        ranks: The ranks that form this worker; None: this process alone.
        frozen: The frozen parameters and buffers of the model; None: there are none to compare.
        copy: A copy of the run to keep up to date; None: one that is written to `Rendezvous.copy_to`, if that is set.
        conduct: The options of a script's driver. The default suits a task.

    Raises:
        ValueError: The method, the ranks and the servers do not fit together, or the host refuses this worker.
        LinkLost: The host cannot be reached: see `Applicant.join_with_retries`.
    """
    model, conduct = OwnModel(x0), conduct._replace(system=run.system)
    shapes, d = dict(hello.get("layout", ())), model.size

    @cache
    def warn_once(text: str) -> None:
        log.warning(text)

    def fitted(method: Method) -> Method:
        if run.backend and not isinstance(method, PeriodicMethod):
            warn_once(f"OFFBEAT_BACKEND = {run.backend!r} has no effect: {method.name} does not average")
        return adapt(method).for_model(d, shapes)

    def served(method: Method) -> Method:
        """``method`` as its host would run it."""
        return served_with(method, parse(hello["optimizer"]) if hello.get("optimizer") else None)

    def fitted_to_rank(method: Method) -> Method:
        method = fitted(method)
        assert isinstance(method, ServerMethod)
        assert ranks is not None
        return for_share(method, ranks.rank, ranks.size)

    if not run.servers:
        if method is None:
            raise ValueError(NO_METHOD)
        if not isinstance(method, ServerMethod):
            return StandalonePeer(fitted(method), model.read(), log, conduct)
        return join_server(
            StandaloneServer(cast(ServerMethod, served(method)), model.read(), shapes), log, fitted, conduct
        )
    ranks = ranks or RankGroup()
    if ranks.size > 1:
        if len(run.servers) != ranks.size:
            raise ValueError(
                f"a worker of {ranks.size} ranks, and {len(run.servers)} servers in OFFBEAT_SERVER: each rank needs "
                f"one; start the script with offbeat launch --ranks {ranks.size}"
            )
        if method is None:
            raise ValueError(
                "method = None: a worker of several ranks must know it; pass one, or pass --method to the launcher"
            )
        if isinstance(method, ServerMethod) and method.differences:
            raise ValueError(
                f"{method!r} replies with differences, which is for workers of one rank, not {ranks.size}; "
                "take Compressed(DecoupledDiLoCo())"
            )
        if ranks.whole and isinstance(method, ServerMethod) and not sends_shares(method):
            raise ValueError(
                f"{method!r} packs its messages so that they cannot be cut into parts, so the ranks of a worker cannot "
                "each have the whole model; shard it with fully_shard, or use Compressed with a Codec of your own"
            )
        if ranks.whole and isinstance(method, GossipMethod):
            raise ValueError(
                f"{method!r}: gossip does not arrive at all ranks at once, so they cannot each have the whole model; "
                "shard it with fully_shard, or use a method with a server or with averages"
            )
        run = replace(run, servers=(run.servers[ranks.rank],))
    # the first rank exchanges it with the host, and `FrozenState.joined` copies it to the others
    frozen = None if ranks.rank and ranks.whole else frozen
    hello = hello | Introduction(method="" if method is None else repr(method))
    hello["device"] = hello.get("device") or describe_devices([model.device])
    if copy is None and run.copy_to and ranks.size == len(run.servers) == 1:
        CopyWriter(copy := RunCopy(), Path(run.copy_to), stopped, log, run.system).start()
    if copy is not None:
        conduct = conduct._replace(after_step=copy.update)
    applicant = Applicant(run, model, hello, parse, log, stopped, frozen, copy)
    if isinstance(method, Automatic) and ranks.size > 1:
        raise ValueError(
            "the automatic mode is for workers of one rank: pass a method, or pass --method to the launcher"
        )
    if isinstance(method, ServerMethod):
        fitted(served(method))  # raises an error before any connection is made
        if ranks.size > 1:
            rank, fragments = (ranks.rank, ranks.size), method.divide(d, shapes) if ranks.whole else None
            remote = RemoteServer(applicant, rank, fragments)
            return join_server(RankExchange(remote, ranks), log, fitted_to_rank if ranks.whole else fitted, conduct)
    if method is None or isinstance(method, ServerMethod | Automatic):
        remote = RemoteServer(replace(applicant))  # a peer would begin afresh
        with contextlib.suppress(OtherKind):  # the host has named a method without a server
            return _copying(join_server(remote, log, fitted, conduct), copy)
    return _copying(Peer(applicant, fitted, ranks, conduct), copy)


def join_server(
    exchange: Exchange,
    log: logging.Logger,
    adapt: Callable[[Method], Method] = lambda method: method,
    conduct: Conduct = PLAIN,
) -> Worker:
    """Join a run with a server. Returns a worker of the class that its method needs. See `enter` for the rest."""
    terms = exchange.join()
    if terms.is_clocked:
        return ClockedWorker(exchange, terms, log, adapt, conduct, Rounds)
    return Worker(exchange, terms, log, adapt, conduct)


def _copying(driver: Driver, copy: RunCopy | None) -> Driver:
    """Let ``driver`` keep ``copy`` up to date from now on, and return it."""
    if copy is not None:
        copy.attach(driver)
    return driver
