"""How a host receives frozen parameters and buffers, and passes them on to workers whose own differ.

The host has the small ones, and those that a worker on its own machine has sent, unless they are the pretrained
model under adapters. If a newcomer needs another one, the host asks a worker that has joined, the *supplier*.
It sends them over a separate connection while it trains. The host keeps them, because they have proven to
differ between processes: no script could make them again.

These tensors can be far larger than the memory of the host, as with LoRA. So they travel one at a time, with a frame
for each part. The host writes the parts of a large one to disk as they arrive, and reads them back only as fast as a
newcomer takes them. The trainable parameters travel as one `Parcel` instead, which leaves out the blocks that the
receiver has. A parcel would not do here, because `HostState` receives it only when it is complete.
"""

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from ...._base.formats import Corrupt
from ....tensors.description import StateAccount
from ....tensors.model_state import Changed, Vault
from ....tensors.tensor_bytes import Digest, offsets, part_size, parts
from ..wire import frames as f
from ..wire.events import INFO, Save
from ..wire.progress import TransferProgress
from .mode import HostedRun
from .sessions import ArrivingTensor, Session, State

WINDOW = 8
"""The most parts that are sent to a newcomer and that it has not taken yet."""
ATTEMPTS = 2
"""How often a supplier may fail before a newcomer is refused."""


@dataclass(eq=False)
class Supply:
    """Frozen parameters that the host has asked a worker to send, because a newcomer needs them."""

    supplier: Session
    entries: list[int]
    deadline: float  # until which the supplier must connect
    connection: Session | None = None  # over which it sends them


def _base_of(hello: f.Hello, account: StateAccount) -> set[int]:
    """The frozen parameters under a worker's adapters, except those that the adapter's file has too."""
    if not hello.is_adapter:
        return set()
    keys = {key for _, key in hello.description.names}
    saved = {name for key, name in account.keys if key in keys}
    return {k for k, entry in enumerate(account.entries) if not (entry.buffer or entry.name in saved)}


class StateTransfers[S: Session]:
    """The transfers of frozen parameters and buffers between a host and its workers.

    ``complete_joining`` lets a worker take part in the ``run``, unless something is still to be sent.
    """

    def __init__(self, run: HostedRun[S], complete_joining: Callable[[S], None]) -> None:
        self._run, self._complete_joining = run, complete_joining
        self.config, self.links, self.sessions, self.records = run.config, run.links, run.sessions, run.records
        self.vault: Vault | None = None
        """Where large entries are kept. The process that runs the host sets it; without one they stay in memory."""
        self._vault_error = ""  # why an entry could not be kept
        self._supply: Supply | None = None
        self._hopeless_at = math.inf  # when newcomers are refused, unless a supplier has joined by then

    # joining

    def agree(self, session: S, hello: f.Hello) -> tuple[list[int], list[int]]:
        """Returns the entries that a worker that joins must send, and those that it receives. Raises ``ValueError`` if
        it has another model."""
        state, account = self._run.model_state, hello.state if hello.state.valid else StateAccount()
        provided, self._vault_error = state.compare(account), ""  # there may be room by now
        kept = {*account.sealed, *state.converted(account)}  # it can send none of them
        lacking = set(range(len(state.entries))) - set(state.data) - {*provided, *kept, *self._awaited_entries()}
        requested = lacking & account.small
        wanted = lacking - _base_of(hello, account)
        if session.is_local and account.whole and self._has_room(wanted - requested):
            requested |= wanted
        session.missing_entries, session.sealed = requested, kept
        session.inherited = {k: changed.data for k in provided if (changed := state.latest(k)) is not None}
        session.unsent = deque((k, offset) for k in provided for offset in offsets(state.entries[k].bytes))
        return sorted(requested), provided

    def _awaited_entries(self) -> set[int]:
        """The entries that are on their way to the host. It takes each from one process at a time."""
        asked = self._supply.entries if self._supply is not None and self._supply.connection is None else ()
        return set(asked).union(*(session.missing_entries for session in self.links.values()))

    def _has_room(self, entries: set[int]) -> bool:
        """Whether the vault can take these entries, and leave room for the model's file, which has them too."""
        if self.vault is None or not entries:
            return True
        size, free = self._run.model_state.size(entries), self.vault.free()
        if free < 2 * size:
            self.records.warn(
                f"the host keeps no copy of the frozen parameters: that and the model's file need {2 * size / 1e6:,.0f}"
                f" MB, and its disk has {free / 1e6:,.0f} MB free"
            )
        return free >= 2 * size

    # from workers

    def payload_size(self, session: S, frame: f.StateTensor) -> int:
        """The number of bytes that the payload of ``frame`` must have. Raises `Corrupt` if it is not due."""
        entries, k, arrival = self._run.model_state.entries, frame.number, session.arrival
        due = (
            session.missing_entries
            if session.buffers is None
            else set(session.buffers[0].entries) - set(session.buffers[1])
        )
        change = frame.change
        joined = self.sessions.get(session.worker) is session or (session.state == State.ENDING and not session.ender)
        session.require(
            k in due if change is None else joined and change.entry.valid,
            f"sends StateTensor {k}, which was not requested",
        )
        number, offset = (k, 0) if arrival is None else (arrival.number, arrival.size)
        session.require(
            (k, frame.offset) == (number, offset) and (arrival is None or arrival.change == change),
            f"sends StateTensor {k} from byte {frame.offset:,} on instead of {number} from byte {offset:,} on",
        )
        return part_size((entries[k] if change is None else change.entry).bytes, offset)

    def on_tensor(self, session: S, frame: f.StateTensor, payload: Tensor) -> None:
        state, k = self._run.model_state, frame.number
        arrival = session.arrival = session.arrival or ArrivingTensor(k, Digest(), frame.change)
        requested = k in session.missing_entries
        vault = self.vault if requested and k not in state.small else None
        if requested:
            arrival.digest.add(payload)
            self._log_transfer(session, len(payload))
        if vault is None:
            arrival.parts.append(payload)
        elif not arrival.lost:
            try:
                vault.write(k, frame.offset, payload)
            except OSError as error:
                self._lose(arrival, error)
        arrival.size += len(payload)
        if arrival.size < (state.entries[k] if frame.change is None else frame.change.entry).bytes:
            return
        session.arrival = None
        if frame.change is not None:
            entry, keys, done, age = frame.change
            steps = self.records.steps.get(session.worker, 0) - session.first_step if done else 0
            if session.state == State.ENDING:  # they belong to the weights that the main worker has chosen
                age = self.records.gradients
            state.offer(Changed.of(entry, keys, torch.cat(arrival.parts), age or steps))
        elif requested:
            self._keep(session, arrival, vault)
        elif session.buffers is not None:
            session.buffers[1][k] = torch.cat(arrival.parts)
            self._answer_buffers(session)

    def _keep(self, session: S, arrival: ArrivingTensor, vault: Vault | None) -> None:
        """Keep a requested entry that is complete. Raises `Corrupt` if it contradicts the worker's account."""
        state, k, actual = self._run.model_state, arrival.number, arrival.digest.value
        if session.hello is not None and session.hello.state.digests[k] not in (None, actual):
            raise Corrupt(f"{session.name} sent {state.entries[k]}, which does not match its digest")
        if session.state == State.SUPPLYING and state.digests[k] not in (None, actual):
            self.records.warn(
                f"{state.entries[k]} has changed in training: newcomers get it as {session.name} has it now"
            )
        try:
            if not arrival.lost:
                data = torch.cat(arrival.parts) if vault is None else vault.finish(k, arrival.size)
                state.keep(k, data, actual, vault is not None)
        except OSError as error:
            self._lose(arrival, error)
        session.missing_entries.discard(k)
        if session.state == State.JOINING:
            self._complete_joining(session)
        elif not session.missing_entries:
            self._run.emit(Save())  # from now on the run survives the loss of all workers
            self._run.end_session(session, True)
        self.pass_on()

    def _lose(self, arrival: ArrivingTensor, error: OSError) -> None:
        """Give up an entry that the vault cannot take. Its other parts are dropped."""
        if not self._vault_error:
            self.records.warn(
                f"{self._run.model_state.entries[arrival.number]} cannot be written to the disk ({error})"
            )
        arrival.lost, self._vault_error = True, str(error)

    def _log_transfer(self, session: S, size: int) -> None:
        """Count ``size`` bytes that a process has sent on request, and log how far a long transfer has come."""
        if session.transfer is None:
            total = self._run.model_state.size(session.missing_entries)
            session.transfer = TransferProgress(
                f"receiving frozen parameters from {session.name}", total, self._run.now
            )
        session.transferred += size
        if line := session.transfer.line(session.transferred, self._run.now):
            self.records.log(line, INFO)

    # to newcomers

    def on_taken(self, session: S) -> None:
        session.require(session.untaken > 0, "sends StateTaken without a StateTensor")
        session.untaken -= 1
        self._send_parts(session)
        self._complete_joining(session)

    def _send_parts(self, session: S) -> None:
        """Send a newcomer the next parts that the host has, as far as `WINDOW` allows."""
        state = self._run.model_state
        while session.unsent and session.untaken < WINDOW:
            k, offset = session.unsent[0]
            if (data := session.inherited.get(k, state.data.get(k))) is None:
                return
            size = part_size(state.entries[k].bytes, offset)
            try:
                # a read leaves nothing in the memory of this process, unlike an access to the mapped file
                vault = self.vault if k in state.in_vault and k not in session.inherited else None
                part = data[offset : offset + size] if vault is None else vault.read(k, offset, size)
            except OSError as error:
                self.records.warn(
                    f"{state.entries[k]} cannot be read from the disk ({error}): a worker must send it again"
                )
                state.forget(k)
                return
            session.unsent.popleft()
            session.untaken += 1
            self._run.send(session, f.StateTensor(k, offset=offset), part)
        if not session.unsent:
            session.inherited = {}

    def pass_on(self) -> None:
        """Send newcomers what the host has. Ask a supplier for the rest, or refuse them if there is no hope for one."""
        state, waiting = self._run.model_state, dict[S, set[int]]()
        for session in self.links.values():
            self._send_parts(session)
            if lacking := {k for k, _ in session.unsent if k not in state.data and k not in session.inherited}:
                waiting[session] = lacking
        self._check_supply()
        wanted = set[int]().union(*waiting.values()) - self._awaited_entries()
        if not wanted or self._supply is not None:
            self._hopeless_at = math.inf
            return
        names = " and ".join(session.name for session in waiting)
        need = f"{names}: {len(wanted)} of the frozen parameters and buffers ({state.size(wanted) / 1e6:,.1f} MB)"
        if self._vault_error:
            self._refuse_waiting(waiting, f"the host cannot write it to its disk ({self._vault_error}): make room, or")
        elif (entries := sorted(wanted - state.small)) and (supplier := self._next_supplier(entries)) is not None:
            self.records.warn(
                f"{need} differ from the run's, and {supplier.name} is asked for them; a seed avoids this"
            )
            self._supply, self._hopeless_at = Supply(supplier, entries, self._run.now + self.config.timeout), math.inf
            self._run.send(supplier, f.AskState(entries))
        elif self._hopeless_at == math.inf:  # workers that have lost their connection may be about to join again
            self.records.warn(
                f"{need} differ from the run's; waiting {self.config.timeout:g} s for a worker that has them"
            )
            self._hopeless_at = self._run.now + self.config.timeout
        elif self._run.now >= self._hopeless_at:
            self._refuse_waiting(waiting, "no worker that has the run's is left to send it:")

    def _next_supplier(self, entries: list[int]) -> S | None:
        """The worker to ask next for ``entries``. All that have joined have the run's, but may have offloaded them."""
        able = [s for s in self.sessions.values() if s.failed_supplies < ATTEMPTS and s.sealed.isdisjoint(entries)]
        return min(able, key=lambda s: (s.failed_supplies, not s.is_local, s.worker), default=None)

    def _check_supply(self) -> None:
        """End the present supply if it is complete or has failed."""
        if (supply := self._supply) is None:
            return
        if supply.connection is not None:
            if supply.connection.state != State.GONE:
                return
            failure = "has not sent all of them" if supply.connection.missing_entries else ""
        elif self._run.now >= supply.deadline:
            failure = f"has not connected within {self.config.timeout:g} s"
        elif (
            supply.supplier.state == State.GONE and self._next_supplier(supply.entries) is not None
        ):  # else it may still connect
            failure = "has left"
        else:
            return
        self._supply = None
        if failure:
            supply.supplier.failed_supplies += 1
            self.records.warn(f"{supply.supplier.name} was asked for frozen parameters, and {failure}")

    def on_offer(self, session: S, offer: f.OfferState) -> None:
        supply = self._supply
        due = supply is not None and supply.connection is None and supply.supplier.incarnation == offer.incarnation
        session.require(due, "sends an OfferState that is not awaited")
        assert supply is not None
        supply.connection, session.state, session.missing_entries = session, State.SUPPLYING, set(supply.entries)
        session.supplier = supply.supplier.worker

    def _refuse_waiting(self, waiting: dict[S, set[int]], why: str) -> None:
        """Refuse the newcomers that are ``waiting`` for entries. The next ones get a new attempt."""
        entries, self._hopeless_at = self._run.model_state.entries, math.inf
        for session in self.sessions.values():
            session.failed_supplies = 0
        for session, lacking in waiting.items():
            reason = (
                f"{entries[min(lacking)]} differs from the first worker's ({len(lacking)} of {len(entries)} do), and "
                f"{why} let the script load it from the same file, or create it with the same seed, at all workers"
            )
            self.records.log_refusal(f"{session.name}: {reason}")
            self._run.dismiss(session, reason, "refused")

    # buffers after a pass

    def on_ask_buffers(self, session: S, ask: f.AskBuffers, has_joined: bool) -> None:
        entries, known = self._run.model_state.entries, has_joined and ask.rule in ("average", "first")
        valid = known and session.arrival is None and all(k < len(entries) and entries[k].buffer for k in ask.entries)
        session.require(valid, "sends an invalid AskBuffers")
        session.buffers = ask, {}
        self._answer_buffers(session)

    def _answer_buffers(self, session: S) -> None:
        """Answer an `AskBuffers` once all its buffers have arrived, and end the session."""
        assert session.buffers is not None
        ask, arrived = session.buffers
        if len(arrived) < len(set(ask.entries)):
            return
        hello = self.sessions[ask.worker].hello if ask.worker in self.sessions else None
        converted = self._run.model_state.converted(hello.state) if hello is not None and hello.state.valid else {}
        merged = self._run.model_state.combine_buffers(ask.worker, ask.rule, arrived, converted)
        self._run.send(session, f.BufferAnswer(list(merged)))
        for k, data in merged.items():
            for offset, part in parts(data):
                self._run.send(session, f.StateTensor(k, offset=offset), part)
        self._run.end_session(session, True)
