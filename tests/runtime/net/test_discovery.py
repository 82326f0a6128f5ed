"""A guest finds a host whose address has changed. Nothing here leaves the loopback interface."""

import contextlib
import socket
from ipaddress import IPv4Network
from types import SimpleNamespace

import pytest

from offbeat.launcher import guest
from offbeat.launcher.guest import HostFinder, Unreached
from offbeat.runtime.net import discovery
from offbeat.runtime.net.discovery import Beacon, is_nearby, local_networks, search
from offbeat.runtime.rendezvous import Waiting

TOKEN = "0" * 32


def test_a_beacon_answers_only_those_who_know_its_token(monkeypatch: pytest.MonkeyPatch) -> None:
    with contextlib.closing(Beacon("127.0.0.1", 0, TOKEN)) as beacon:
        assert search(["127.0.0.1"], beacon.port, "1" * 32) is None
        monkeypatch.setattr(discovery, "PATIENCE", 60.0)
        assert search(["127.0.0.1"], beacon.port, TOKEN) == "127.0.0.1"


def test_only_networks_with_other_machines_and_broadcasts_are_local(monkeypatch: pytest.MonkeyPatch) -> None:
    def entry(address: str, netmask: str) -> list[SimpleNamespace]:
        return [SimpleNamespace(family=socket.AF_INET, address=address, netmask=netmask)]

    interfaces = {
        "lo": entry("127.0.0.1", "255.0.0.0"),
        "wlan0": entry("192.168.1.7", "255.255.255.0"),
        "docker0": entry("172.17.0.1", "255.255.0.0"),
        "tailscale0": entry("100.64.0.3", "255.255.255.255"),
    }
    monkeypatch.setattr("psutil.net_if_addrs", lambda: interfaces)
    assert local_networks() == [IPv4Network("192.168.1.0/24")]
    assert is_nearby(["desktop", "[fd00::1]", "192.168.1.20"])
    assert not is_nearby(["127.0.0.1", "100.64.0.3", "192.168.2.20", "desktop"])


@pytest.mark.parametrize("invited", ["192.168.1.20", "203.0.113.5"], ids=["nearby", "far away"])
def test_a_guest_searches_its_network_only_for_a_host_that_was_there(
    invited: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    moved, asked = "tls://192.168.1.33:7460", []

    def answering(addresses: list[str], token: str) -> str:
        if moved not in addresses:
            raise Unreached({}, ())
        return moved

    monkeypatch.setattr(guest, "answering", answering)
    monkeypatch.setattr(discovery, "local_networks", lambda: [IPv4Network("192.168.1.0/24")])
    monkeypatch.setattr(
        discovery, "search", lambda targets, port, token: asked.append((targets, port)) or "192.168.1.33"
    )
    finder = HostFinder([f"tls://{invited}:7460"], TOKEN)
    if invited.startswith("192"):
        assert [finder.find(), finder.find()] == [moved, moved]
        assert asked == [(["192.168.1.255"], 7460)]
    else:
        with pytest.raises(Unreached):
            finder.find()
        assert not asked


def test_the_sleep_of_a_machine_hardly_counts_as_waiting() -> None:
    waiting = Waiting(100.0, longest=60.0)
    assert [waiting.seconds(now) for now in (101.0, 131.0, 9000.0, 9002.0)] == [1.0, 31.0, 46.0, 48.0]
