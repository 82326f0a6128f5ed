"""Which addresses of a machine an invitation gets."""

import socket
from ipaddress import ip_address
from types import SimpleNamespace

import psutil
import pytest

from offbeat._base import machine

pytestmark = [pytest.mark.quick, pytest.mark.portable]


def addresses_of(monkeypatch: pytest.MonkeyPatch, listed: dict[str, str], temporary: str = "") -> list[str]:
    """The addresses of a machine whose interfaces have those ``listed``. The interface "unplugged" is down."""

    def entry(address: str) -> SimpleNamespace:
        return SimpleNamespace(family=socket.AF_INET6 if ":" in address else socket.AF_INET, address=address)

    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {n: [*map(entry, text.split())] for n, text in listed.items()})
    monkeypatch.setattr(psutil, "net_if_stats", lambda: {n: SimpleNamespace(isup=n != "unplugged") for n in listed})
    monkeypatch.setattr(machine, "_passing", lambda: set(map(ip_address, temporary.split())))
    return machine.addresses()


def test_stable_addresses_come_first_and_then_global_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    listed = {"eth0": "fd00::99 fd00::10 2001:db8::99 2001:db8::10 fe80::1%eth0 192.0.2.10"}
    assert addresses_of(monkeypatch, listed, "fd00::99 2001:db8::99") == ["192.0.2.10", "2001:db8::10", "fd00::10"]


def test_interfaces_that_lead_to_no_other_machine_are_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """With an external switch of Hyper-V, the machine's own address is on a virtual interface."""
    listed = {
        "Loopback Pseudo-Interface 1": "127.0.0.1 ::1",
        "vEthernet (WSL (Hyper-V firewall))": "172.20.0.1",
        "vEthernet (External)": "192.0.2.10",
        "docker0": "172.17.0.1",
        "unplugged": "192.0.2.11",
        "Bluetooth": "169.254.3.4",
        "Tailscale": "100.64.0.7",
    }
    assert addresses_of(monkeypatch, listed) == ["192.0.2.10", "100.64.0.7"]


def test_the_addresses_of_this_machine_can_be_listened_on() -> None:
    for address in machine.addresses():
        socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET).close()


def test_an_interface_that_does_not_tell_its_speed_hides_no_address(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError("Inappropriate ioctl for device")

    addresses_of(monkeypatch, {"eth0": "192.0.2.10"})
    monkeypatch.setattr(psutil, "net_if_stats", refuse)
    assert machine.addresses() == ["192.0.2.10"]
