"""Three real nodes: how soon they know one another, what they send when idle, how soon they notice a death and a move.

    unshare --user --map-root-user --net python3 testnet/benchmarks/mesh.py join|idle|kill|move|renumber tcp|quic|both|blocked RUNS target/release/coel

Each node has a network namespace of its own, on one bridge. With `blocked`, nodes listen on both transports, and a firewall refuses TCP until the
measurement begins: they are connected over QUIC alone. With `renumber`, all move at once, so only mDNS can find them. Needs `ip`, `ss` and `iptables`.
"""

import random
import re
import statistics
import subprocess
import sys
import time

import harness

WHAT, TRANSPORT, RUNS, *COEL = sys.argv[1:]
TCP, QUIC = "/ip4/0.0.0.0/tcp/4600", "/ip4/0.0.0.0/udp/4600/quic-v1"
LISTEN = {"tcp": TCP, "quic": QUIC}.get(TRANSPORT, f"{TCP},{QUIC}")
SETTLE_S, IDLE_S, LIMIT_S = 5, 120, 60


def run(*command):
    return subprocess.run(command, capture_output=True, text=True).stdout.strip()


class Machine(harness.Node):
    def __init__(self, number, stack):
        super().__init__(stack, COEL, "--listen", LISTEN, "--device", "cpu", "--mdns", str(WHAT == "renumber").lower())
        self.number = number
        pid = harness.spawn(stack, "unshare", "--net", "sleep", "infinity").pid
        time.sleep(0.3)
        self.inside = ["nsenter", f"--net=/proc/{pid}/ns/net"]
        run("sh", "-c", f"ip link add v{pid} type veth peer name eth0 netns {pid}; ip link set v{pid} master lan up")
        stack.callback(run, "ip", "link", "del", f"v{pid}")
        self.shell(f"ip addr add 10.0.0.{number}/24 dev eth0; ip link set eth0 up; ip link set lo up")

    def shell(self, line):
        return run(*self.inside, "sh", "-c", line)

    def peers(self):
        return [node for node in self.status()["nodes"] if node["liveness"] != "self"]

    def knows(self, count):
        """Whether so many peers are up, with their load and their budgets."""
        known = lambda peer: peer["liveness"] == "up" and peer["memory_headroom"] and peer["memory_budget_bytes"]
        return len(list(filter(known, self.peers()))) == count

    def sent(self):
        return sum(map(int, re.findall(r"bytes_sent:(\d+)", self.shell("ss -tin"))))


def until(nodes, condition):
    """Seconds until it has held for each of them."""
    return sum(harness.until(WHAT, lambda: condition(node), 0.02, LIMIT_S) for node in nodes)


def measure(stack):
    nodes = first, second, third = [Machine(number, stack) for number in (1, 2, 3)]
    blocked = [third] if TRANSPORT == "blocked" else []
    for node in blocked:
        node.shell("iptables -A INPUT -p tcp -j REJECT --reject-with tcp-reset")
    first.start("up", "--new", under=first.inside)
    invite = first.run("invite")
    second.start("join", invite, under=second.inside)
    until([first, second], lambda node: node.knows(1))
    begun = time.monotonic()
    third.start("join", invite, under=third.inside)
    until(nodes, lambda node: node.knows(2))
    if WHAT == "join":
        return [time.monotonic() - begun]
    time.sleep(SETTLE_S + random.random())
    for node in blocked:
        node.shell("iptables -F")
    if WHAT == "kill":
        third.process.kill()
        return [until([first, second], lambda node: node.peers()[1]["liveness"] == "down")]
    if WHAT == "move":
        third.shell("ip addr del 10.0.0.3/24 dev eth0; ip addr add 10.0.0.33/24 dev eth0")
        # Until it is up at the new address, and no TCP connection to the old one is left for a call to fall on.
        found = lambda node: node.knows(2) and "10.0.0.33" in str(node.peers()[1]["addresses"])
        return [until([first, second], lambda node: found(node) and not node.shell("ss -Htn state established dst 10.0.0.3"))]
    if WHAT == "renumber":
        for change in ("del 10.0.0", "add 10.0.1"):
            for node in nodes:
                node.shell(f"ip addr {change}.{node.number}/24 dev eth0")
        return [until(nodes, lambda node: node.knows(2) and all("10.0.1." in str(peer["addresses"]) for peer in node.peers()))]
    before = [node.sent() for node in nodes]
    time.sleep(IDLE_S)
    return [(node.sent() - sent) / IDLE_S for node, sent in zip(nodes, before)]


run("sh", "-c", "ip link add lan type bridge; ip link set lan up")
runs = []
for _ in range(int(RUNS)):
    with harness.cleanup() as stack:
        runs.append(measure(stack))
for figures in zip(*runs):
    unit = "bytes/s" if WHAT == "idle" else "s"
    print(f"{WHAT}, {TRANSPORT}: {statistics.median(figures):.2f} {unit} ({min(figures):.2f} to {max(figures):.2f})")
