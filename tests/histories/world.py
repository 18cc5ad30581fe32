"""The state of one history: its hub, its machines, and the oracle's view of them."""

import itertools
import random
from collections import defaultdict
from collections.abc import Iterable

from checkpoints import FAMILIES, Version, marks_of
from faults import Unsettled, eventually
from hub import Hub, Repository
from machines import Machine, Site
from oracle import Folder, Mesh, Model, Unlisted
from probes import References


class World:
    def __init__(self, seed: int, machines_max: int, site: Site, hub: Hub, references: References) -> None:
        self.random = random.Random(seed)
        self.site = site
        self.hub = hub
        self.references = references
        # With few families, a history's models often share blobs. Six consecutive seeds cover all families.
        families = list(FAMILIES)
        self.families = [families[seed % len(families)]] * 2 + [self.random.choice(families)]
        self.machines_max = min(machines_max, self.random.choice([1, 1, 2, 2, 3]))
        self.machines: list[Machine] = []
        self.meshes: list[Mesh] = []
        self.folders: list[Folder] = []
        self.unlisted: list[Unlisted] = []
        # The repository that has changed since the last pull.
        self.news: Repository | None = None
        # Every version that each name has stood for, in any mesh.
        self.given: dict[str, set[Version]] = defaultdict(set)
        # The versions of refused pulls and imports, which stay on the disk without a name.
        self.refused: set[Version] = set()
        # The listed versions that were whole on their members' disks at the last check.
        self.stored: set[tuple[Mesh, Version]] = set()
        # The situation in which `coel doctor` last passed its check on each machine.
        self.examined: dict[Machine, object] = {}
        self.counter = itertools.count(1)

    def new_name(self, stem: str) -> str:
        return f"{stem}{next(self.counter)}"

    def mesh_of(self, machine: Machine) -> Mesh | None:
        return next((mesh for mesh in self.meshes if machine in mesh.members), None)

    def surely_have(self, machines: Iterable[Machine], version: Version) -> bool:
        """Whether the nodes have all of its weights between them, as blobs or in the folder that they imported."""
        return self.have(machines, version, [it for it in self.folders if it.is_in_use and it.version == version])

    def may_have(self, machines: Iterable[Machine], version: Version) -> bool:
        """Also counts their other folders, from which a node may read the parts that models share."""
        return self.have(machines, version, self.folders)

    def have(self, machines: Iterable[Machine], version: Version, folders: list[Folder]) -> bool:
        missing = marks_of(version)
        for machine in machines:
            missing = missing.difference(*[marks_of(it.version) for it in folders if it.machine is machine])
            if missing:
                missing = missing.difference(*machine.blobs().values())
        return not missing

    def holders(self, machines: Iterable[Machine], model: Model) -> list[Machine]:
        return [it for it in machines if it in model.witnesses and self.surely_have([it], model.version)]

    def release(self, mesh: Mesh, version: Version) -> None:
        """Records that a version was removed or superseded."""
        for folder in self.folders:
            if folder.machine in mesh.members and folder.version == version:
                folder.is_in_use = False

    def accept_losses(self) -> None:
        """Stops expecting the weights that the test itself has just destroyed."""
        self.stored = {(mesh, version) for mesh, version in self.stored if self.surely_have(mesh.members, version)}
        self.unlisted = [it for it in self.unlisted if self.surely_have([it.machine], it.version)]

    def settle(self, mesh: Mesh) -> None:
        """Waits until the live members agree on who is up and, if they have a quorum, on the log."""
        mesh.has_quorum = bool(mesh.live) and eventually(lambda: settled_quorum(mesh), self.site.timeout_s)
        if mesh.has_quorum:
            mesh.behind.difference_update(mesh.live)
        elif mesh.live:
            self.site.note(f"{mesh.live} have no quorum")


def settled_quorum(mesh: Mesh) -> bool:
    """The mesh chooses its voters, so only its status tells whether the live members are a majority."""
    live = sorted(machine.name for machine in mesh.live)
    # This is cheaper to poll than the command.
    for machine in mesh.live if len(mesh.members) > 1 else []:
        if f"\ncoel_nodes_up {len(live)}\n" not in machine.request("/metrics")[1]:
            raise Unsettled("members disagree on who is up", f"coel_nodes_up on {machine} does not count {live}")
    views = set()
    for machine in mesh.live:
        status = machine.query("status")
        peers = [node for node in status["nodes"] if node["node_id"] != status["node_id"]]
        heard = sorted([machine.name, *(node["name"] for node in peers if node["liveness"] in ("up", "suspect"))])
        if heard != live:
            raise Unsettled("members disagree on who is up", f"{machine} sees {heard}, not {live}")
        votes = [node["name"] in live for node in status["nodes"] if node["voter"]]
        has_majority = 2 * sum(votes) > len(votes)
        has_leader = any(node["node_id"] == status["leader"] and node["name"] in live for node in status["nodes"])
        if (has_majority or not mesh.absent) and (not has_leader or status["local"]):
            raise Unsettled("a majority has no leader", machine)
        if len(live) == 3 and len(votes) != 3:
            raise Unsettled("a member does not get its vote", machine)
        views.add(status["state_hash"] if has_majority else None)
    if len(views) > 1:
        raise Unsettled("members disagree on the log", live)
    return views != {None}
