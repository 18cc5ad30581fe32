"""Checks the result of a pull or an import, and applies it to the oracle."""

from dataclasses import replace
from subprocess import CompletedProcess

from checkpoints import Version
from faults import Fault, eventually
from invariants import listing
from machines import Machine
from oracle import MODELS_MAX, Mesh, Model, Unlisted
from world import World


class Addition:
    """Create it before the command runs."""

    def __init__(self, world: World, mesh: Mesh, name: str, source: str, version: Version) -> None:
        self.world = world
        self.mesh = mesh
        self.name = name
        self.source = source
        self.version = version
        self.twin = mesh.model_of(version)
        self.holders = {model: world.holders(mesh.live, model) for model in mesh.models}

    def may_be_refused(self) -> bool:
        """The name belongs to another source, the weights have another name, or the mesh is full."""
        named = self.mesh.names.get(self.name)
        is_taken = named and self.mesh.sources[self.name] != self.source
        # A pull under a free name makes an alias, whereas an update would have to merge two models.
        makes_alias = not named and self.source in self.world.hub.repositories
        is_duplicate = self.twin not in (None, named) and not makes_alias
        return is_taken or is_duplicate or len(self.mesh.models) >= MODELS_MAX

    def record(self, machine: Machine, ended: CompletedProcess[str]) -> Model | None:
        mesh = self.mesh
        if ended.returncode:
            if self.may_be_refused():
                self.world.refused.add(self.version)
                return None
            raise Fault("a pull or an import is refused", ended.stderr.strip())
        if not self.world.may_have(mesh.live, self.version):
            kind = "lost weights" if self.twin else "new weights"
            raise Fault(f"a pull or an import succeeds without storing {kind}", f"{self.version}: {ended.stderr}")
        copied = [it for it in mesh.live if self.world.may_have([it], self.version)]
        rows = eventually(lambda: listing(machine), self.world.site.timeout_s)
        if self.name not in rows:
            raise Fault("a pull or an import succeeds without its name", f"{self.name} is not in {list(rows)}")
        model = self.twin or Model(self.name, self.version)
        model.witnesses.add(machine)
        self.move_names([name for name, row in rows.items() if row is rows[self.name]], model)
        for name, named in mesh.names.items():
            if name in rows and rows[name]["name"] == name:
                named.name = name
        for old, holders in self.holders.items():
            if old not in mesh.models:
                if not self.twin and (uncopied := [it for it in holders if it not in copied]):
                    raise Fault("an update returns before it is copied", f"{uncopied} had all of {old.version}")
                self.supersede(old, model)
        return model

    def move_names(self, listed: list[str], model: Model) -> None:
        """Of the names that `ls` gives the model, accepts those of this source and the plain aliases that follow them.

        A name from another source must keep its contents, which the next check tests.
        """
        mesh = self.mesh
        own = [name for name in listed if name in (self.name, self.source) or mesh.sources.get(name) == self.source]
        updated = [it for it in mesh.models if it.name in own]
        for name in listed:
            if mesh.names.get(name) is model:
                continue
            if name in own:
                mesh.bind(name, model, self.source)
            elif mesh.names.get(name) in updated and mesh.sources[name] is None:
                mesh.bind(name, model, None)

    def supersede(self, old: Model, new: Model) -> None:
        world = self.world
        world.unlisted = [replace(it, successor=new) if it.successor is old else it for it in world.unlisted]
        world.release(self.mesh, old.version)
        world.unlisted += [Unlisted(it, old.version, new) for it in world.holders(self.mesh.absent, old)]
