#!/usr/bin/env python3
"""Upgrades a three-node mesh from an old binary to a new one, and fails if anything is lost.

Usage: upgrade.py OLD NEW [--only in-place|one-by-one] [--same-protocols] [--kills N] [--linger SECONDS]
                  [--model DIR --memory SIZE]

in-place stops every node, kills the new binary N times while it first opens the folders, and starts it.
one-by-one upgrades the running mesh node by node, once in each of the six orders. Old and new nodes must list each
other as incompatible, or with --same-protocols, serve and commit together.
"""

import argparse
import itertools
import json
import random
import re
import shutil
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from nodes import ROOT, Json, Node, is_settled, mesh

SUGGESTS_LOSS = ("coel recover", "coel forget", "diverged")
# A CBOR map whose first keys are `format` and `architecture`.
MANIFEST_START = re.compile(rb".\x66format.\x6carchitecture", re.DOTALL)


def require(holds: object, what: str) -> None:
    if not holds:
        raise SystemExit(f"FAILED: {what}")


def identity(status: Json) -> Json:
    members = {member["name"]: (member["node_id"], member["voter"]) for member in status["nodes"]}
    return {"mesh": status["mesh"], "model": status["model"], "members": members}


def is_whole(status: Json) -> bool:
    """Nodes that were stopped in turn have handed their votes to the last one, and get them back after a few seconds."""
    return bool(status["leader"]) and is_settled(status, 3) and all(member["voter"] for member in status["nodes"])


def copy(source: Path, target: Path) -> None:
    shutil.rmtree(target, ignore_errors=True)
    shutil.copytree(source, target, ignore=shutil.ignore_patterns("node.sock", "ballast"))


def restore(node: Node, old_folders: Path) -> None:
    """Puts back the folder that the old binary left. Blobs are hard links, so one that is downloaded again is noticed."""
    copy(old_folders / node.name, node.data)
    for blob in (old_folders / node.name).glob("blobs/*/*"):
        link = node.data / blob.relative_to(old_folders / node.name)
        link.unlink()
        link.hardlink_to(blob)


def manifests(data: Path) -> dict[str, int]:
    """The sizes of the manifests among a data folder's blobs, by id."""
    sizes = {}
    for blob in data.glob("blobs/??/*"):
        with blob.open("rb") as file:
            if MANIFEST_START.match(file.read(32)):
                sizes[blob.name] = blob.stat().st_size
    return sizes


def check_importer(fetched: int, nodes: Sequence[Node], old_folder: Path) -> None:
    """The importer has all weights, as references into the checkpoint.

    If it stops before it has sliced the model, a peer takes over. It then fetches the manifest that lists the slices.
    """
    known = manifests(old_folder)
    attached = [size for node in nodes for blob, size in manifests(node.data).items() if blob not in known]
    require(fetched in (0, *attached), f"the importer fetched {fetched} bytes, and new manifests have {attached}")


def check_upgraded(nodes: Sequence[Node], old_folders: Path, before: Json, text: str) -> None:
    fetched = 0
    nodes[0].until("a leader", lambda status: status["leader"] and is_settled(status, 3))
    nodes[0].run("invite")
    for node in nodes:
        status = node.until(
            "the same state", lambda s: is_whole(s) and s["state_hash"] == nodes[0].status()["state_hash"]
        )
        require(identity(status) == before, f"{node.name} has {identity(status)}, not {before}")
        for blob in (old_folders / node.name).glob("blobs/*/*"):
            now = node.data / blob.relative_to(old_folders / node.name)
            require(now.exists() and now.samefile(blob), f"{node.name} lost or replaced {blob.name}")
        if node.name == "a":
            check_importer(status["own"]["bytes_fetched"], nodes, old_folders / node.name)
        fetched += status["own"]["bytes_fetched"]
        require(not status["warnings"], f"{node.name} warns: {status['warnings']}")
        require(node.complete(before["model"]["id"]) == text, f"{node.name} generates other text")
    print(f"  same mesh, members, voters, model id, text and blob files; {fetched} bytes fetched for new replicas")


def in_place(nodes: Sequence[Node], old_folders: Path, new: Path, kills: int, before: Json, text: str) -> None:
    rng = random.Random(1)
    # Each round starts from the old folders again, so that every kill interrupts a first start.
    for done in range(0, max(kills, 1), len(nodes)):
        started = time.monotonic()
        for node in nodes:
            restore(node, old_folders)
            node.binary = new
        for node in nodes:
            node.start()
        if kills:
            for node in rng.sample(nodes, len(nodes)):
                time.sleep(rng.choice([0.01, 0.1, 1.0]) * rng.random())
                node.stop(kill=True)
            print(
                f"in place, kills {done + 1} to {done + len(nodes)}, the last after {time.monotonic() - started:.2f} s:"
            )
            for node in nodes:
                node.start()
        else:
            print("in place:")
        check_upgraded(nodes, old_folders, before, text)
        for node in nodes:
            node.stop()


def agreed_state(node: Node) -> Json:
    """Releases hash different parts of the state, so a mixed mesh is compared by what its nodes show."""
    status = node.status()
    invites = json.loads(node.run("invite", "ls", "--json"))
    shown = {key: status[key] for key in ("applied", "epoch", "models", "precisions", "placement")}
    return shown | identity(status) | {"invites": sorted((invite["id"], invite["uses_left"]) for invite in invites)}


def check_mixed(nodes: Sequence[Node], linger: float, before: Json, text: str) -> None:
    for node in nodes:
        node.until("a whole mesh of both releases", is_whole)
    time.sleep(linger)
    for node in nodes:
        node.run("invite")
        status = node.until("the same state", lambda _: all(agreed_state(n) == agreed_state(nodes[0]) for n in nodes))
        require(identity(status) == before, f"{node.name} has {identity(status)}, not {before}")
        require(node.complete() == text, f"{node.name} generates other text in a mesh of both releases")


def one_by_one(
    order: Sequence[Node],
    old_folders: Path,
    binaries: tuple[Path, Path],
    same_protocols: bool,
    linger: float,
    before: Json,
    text: str,
) -> None:
    print(f"one by one, in the order {', '.join(node.name for node in order)}:")
    for node in order:
        restore(node, old_folders)
        node.binary = binaries[0]
    for node in order:
        node.start()
    for node in order:
        node.until("the old mesh", is_whole)
    for count, node in enumerate(order, 1):
        node.stop()
        node.binary = binaries[1]
        node.start()
        old = {other.name for other in order[count:]}
        if not old:
            break
        if same_protocols:
            check_mixed(order, linger, before, text)
            print(f"  {node.name} upgraded; all nodes serve and commit")
            continue
        node.until(
            f"{old} listed as incompatible",
            lambda status, old=old: {m["name"] for m in status["nodes"] if m["liveness"] == "incompatible"} == old,
        )
        if count == 2:
            node.until("a majority that serves", lambda status: status["leader"] and status["readiness"]["ready"])
            require(node.complete() == text, "two upgraded nodes generate other text")
            node.run("invite")
        time.sleep(linger)
        status, doctor = node.status(), node.run("doctor", check=False)
        said = doctor + str(status["warnings"]) + str(status["readiness"])
        require(identity(status) == before, f"{node.name} has {identity(status)}, not {before}")
        require(all(f"{name} runs coel" in doctor for name in old), f"doctor does not name {old}:\n{doctor}")
        require(not any(words in said for words in SUGGESTS_LOSS), f"{node.name} suggests a loss:\n{said}")
        print(f"  {node.name} upgraded; {'serving and committing; ' if count == 2 else ''}status warns:")
        print("".join(f"    {warning}\n" for warning in status["warnings"]), end="")
    check_upgraded(order, old_folders, before, text)
    for node in order:
        node.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old", type=Path)
    parser.add_argument("new", type=Path)
    parser.add_argument("--only", choices=["in-place", "one-by-one"])
    parser.add_argument("--same-protocols", action="store_true", help="both binaries have the same protocol versions")
    parser.add_argument("--kills", type=int, default=0, help="kills during the first start, rounded up to threes")
    parser.add_argument("--linger", type=float, default=2, help="seconds to stay mixed after each node")
    parser.add_argument("--orders", type=int, default=6, help="how many of the six orders to run")
    parser.add_argument("--model", type=Path, default=ROOT / "model/fixture")
    parser.add_argument("--memory", default="256MiB", help="each node's budget")
    args = parser.parse_args()
    old, new = args.old.resolve(), args.new.resolve()
    with (
        tempfile.TemporaryDirectory() as temporary,
        mesh(Path(temporary), old, args.model.resolve(), args.memory) as nodes,
    ):
        before, text = identity(nodes[0].status()), nodes[0].complete()
        print(f"{old.name} serves {before['model']['id']}: {text!r}")
        old_folders = Path(temporary) / "old"
        for node in nodes:
            node.stop()
            copy(node.data, old_folders / node.name)
        if args.only != "one-by-one":
            in_place(nodes, old_folders, new, args.kills, before, text)
        if args.only != "in-place":
            for order in itertools.islice(itertools.permutations(nodes), args.orders):
                one_by_one(order, old_folders, (old, new), args.same_protocols, args.linger, before, text)
    print("passed")


if __name__ == "__main__":
    main()
