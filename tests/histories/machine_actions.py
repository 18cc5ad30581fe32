"""The things that happen to machines, in the same form as `model_actions`."""

import shutil
import signal

from checkpoints import marks_of
from faults import Fault
from machines import Machine
from oracle import Mesh, Unlisted
from world import World


def new_machine(world: World, is_client: bool = False) -> Machine:
    machine = Machine(world.site, world.new_name("client" if is_client else "node"), is_client)
    world.machines.append(machine)
    return machine


def create_mesh(world: World, machine: Machine) -> None:
    machine.start("up", "--new")
    world.meshes.append(Mesh([machine]))
    world.settle(world.meshes[-1])


def dissolve(world: World, mesh: Mesh) -> None:
    """Ends a mesh of one. Its models stay on the disk."""
    for model in mesh.models:
        world.unlisted += [Unlisted(machine, model.version) for machine in world.holders(mesh.members, model)]
    world.meshes.remove(mesh)


def found(world: World, mesh: Mesh, machine: Machine) -> bool:
    """A new machine starts a mesh of its own, from which it may later bring models."""
    if len(world.machines) >= world.machines_max or len(world.meshes) > 1:
        return False
    create_mesh(world, new_machine(world))
    return True


def join(world: World, mesh: Mesh, machine: Machine) -> bool:
    # A member that misses a join may never meet a peer that it trusts again.
    if mesh.absent:
        return False
    outsiders = [it for it in world.machines if not world.mesh_of(it)]
    outsiders += [other.members[0] for other in world.meshes if other is not mesh and len(other.members) == 1]
    if outsiders:
        joiner = world.random.choice(outsiders)
    elif len(world.machines) < world.machines_max:
        joiner = new_machine(world, is_client=len(mesh.members) == 2 and world.random.random() < 0.5)
    else:
        return False
    joiner.stop()
    if own := world.mesh_of(joiner):
        dissolve(world, own)
    joiner.start("join", machine.must("invite"))
    mesh.members.append(joiner)
    world.settle(mesh)
    return True


def can_spare(mesh: Mesh, machine: Machine) -> bool:
    return mesh.has_quorum and any(it is not machine and not it.is_client for it in mesh.members)


def leave(world: World, mesh: Mesh, machine: Machine) -> bool:
    if not can_spare(mesh, machine):
        return False
    is_intact = not mesh.absent and all(world.holders(mesh.live, model) for model in mesh.models)
    ended = machine.run("leave")
    if ended.returncode == 0:
        machine.await_exit()
        mesh.members.remove(machine)
        # If it returns, it may learn of removals and updates that the oracle has not applied to it.
        for model in mesh.models:
            model.witnesses.discard(machine)
        for folder in world.folders:
            folder.is_in_use &= folder.machine is not machine
        world.unlisted = [it for it in world.unlisted if it.machine is not machine or not it.successor]
    elif is_intact:
        raise Fault("leave is refused", ended.stderr.strip())
    world.settle(mesh)
    return True


def forget(world: World, mesh: Mesh, machine: Machine) -> bool:
    """A member that is off turns out to be gone for good, with its disk."""
    if not (candidates := [it for it in mesh.absent if can_spare(mesh, it)]):
        return False
    gone = world.random.choice(candidates)
    mesh.members.remove(gone)
    world.machines.remove(gone)
    world.unlisted = [it for it in world.unlisted if it.machine is not gone]
    world.accept_losses()
    machine.must("forget", gone.name)
    world.settle(mesh)
    return True


def stop(world: World, mesh: Mesh, machine: Machine, how: signal.Signals = signal.SIGTERM) -> bool:
    machine.stop(how)
    world.settle(mesh)
    return True


def kill(world: World, mesh: Mesh, machine: Machine) -> bool:
    return stop(world, mesh, machine, signal.SIGKILL)


def start(world: World, mesh: Mesh, machine: Machine | None = None) -> bool:
    if not mesh.absent:
        return False
    world.random.choice(mesh.absent).start("up")
    world.settle(mesh)
    return True


def lose_file(world: World, mesh: Mesh, machine: Machine) -> bool:
    """Deletes an imported folder or the stored files with one matrix, mostly while the node is stopped."""
    if not mesh.models:
        return False
    version = world.random.choice(mesh.models).version
    mark = world.random.choice(sorted(marks_of(version)))
    restarts = world.random.random() < 0.7
    if restarts:
        machine.stop()
    for folder in [it for it in world.folders if it.machine is machine and it.version == version]:
        world.site.transcript.append(f"rm -r {folder.path}")
        shutil.rmtree(world.site.folder / folder.path)
        world.folders.remove(folder)
    for path in [path for path, marks in machine.blobs().items() if mark in marks]:
        world.site.transcript.append(f"rm {path.relative_to(world.site.folder)}  # of {version}")
        path.unlink(missing_ok=True)
    world.accept_losses()
    if restarts:
        machine.start("up")
        world.settle(mesh)
    return True


def lose_log(world: World, mesh: Mesh, machine: Machine) -> bool:
    """The node then joins its mesh again or, if it was alone, creates a new one."""
    if mesh.absent or not mesh.models:
        return False
    stop(world, mesh, machine)
    if mesh.live and not mesh.has_quorum:
        return True
    world.site.transcript.append(f"rm -r {machine}/log")
    shutil.rmtree(machine.data / "log")
    if mesh.live:
        machine.start("join", mesh.live[0].must("invite"))
        world.settle(mesh)
    else:
        dissolve(world, mesh)
        create_mesh(world, machine)
    return True
