"""The things that people do with models.

Each action draws its details, runs its commands and updates the oracle. It returns False if it does not apply now.
"""

import shutil

from addition import Addition
from checkpoints import Version, files_of, read_folder, versions, weights_in
from faults import Fault, Unsettled, eventually
from hub import TOKEN, Repository
from invariants import listing
from machines import Machine
from oracle import MODELS_MAX, Folder, Mesh, Model, Unlisted
from probes import ask
from world import World

# Every name is probed after every step, so a history keeps fewer than a mesh could hold.
NAMES_MAX = 3
REPOSITORIES_MAX = 4


def draw_version(world: World) -> Version:
    """A base model, or a fine-tune or copy of one that exists."""
    family = world.random.choice(world.families)
    sources = [*world.hub.repositories.values(), *world.folders]
    if not (related := [it.version for it in sources if it.version.family == family]):
        return versions(family)[0]
    base = world.random.choice(related)
    return base if world.random.random() < 0.2 else world.random.choice(base.fine_tunes())


def draw_model(world: World, mesh: Mesh) -> Model | None:
    return world.random.choice(mesh.models) if mesh.has_quorum and mesh.models else None


def can_add(mesh: Mesh) -> bool:
    return mesh.has_quorum and not all(machine.is_client for machine in mesh.live)


def publish(world: World, mesh: Mesh, machine: Machine) -> bool:
    if len(world.hub.repositories) == REPOSITORIES_MAX:
        return False
    repository = Repository(world.new_name("org/repo"), is_private=world.random.random() < 0.4)
    repository.commit(draw_version(world))
    world.hub.repositories[repository.name] = repository
    world.site.note(f"hub: {repository.name} is {repository.version}{', private' if repository.is_private else ''}")
    world.news = repository
    return True


def publish_update(world: World, mesh: Mesh, machine: Machine) -> bool:
    if not (repository := draw_repository(world)):
        return False
    repository.commit(world.random.choice(repository.version.fine_tunes()))
    world.site.note(f"hub: {repository.name} is now {repository.version}")
    world.news = repository
    return True


def squash(world: World, mesh: Mesh, machine: Machine) -> bool:
    if not (repository := draw_repository(world)):
        return False
    repository.squash()
    world.site.note(f"hub: {repository.name} has the same files in a new commit, and no older one")
    world.news = repository
    return True


def draw_repository(world: World) -> Repository | None:
    return world.random.choice(list(world.hub.repositories.values()) or [None])


def draw_name(world: World, mesh: Mesh, source: str, usual: str) -> str | None:
    """Mostly the name that this source has already, and sometimes a new one or that of another model."""
    own = [name for name in mesh.names if mesh.sources[name] == source] or [usual]
    choices = [own, [usual], [world.new_name("name")], list(mesh.names) or own]
    name = world.random.choice(world.random.choices(choices, [14, 2, 3, 1])[0])
    return name if can_add(mesh) and (name in mesh.names or len(mesh.names) < NAMES_MAX) else None


def pull(world: World, mesh: Mesh, machine: Machine) -> bool:
    repository = world.news or draw_repository(world)
    world.news = None
    if not repository or not (name := draw_name(world, mesh, repository.name, repository.name)):
        return False
    flags = [] if name == repository.name else ["--name", name]
    token = {"HF_TOKEN": TOKEN} if repository.is_private else {}
    addition = Addition(world, mesh, name, repository.name, repository.version)
    if model := addition.record(machine, machine.run("pull", repository.name, *flags, **token)):
        model.pulled = (repository, repository.head)
    return True


def import_folder(world: World, mesh: Mesh, machine: Machine) -> bool:
    """Imports a new folder, or a known one whose files may have been replaced."""
    fresh = Folder(machine, world.new_name(f"{machine}-folder"), draw_version(world))
    folder = world.random.choice([it for it in world.folders if it.machine is machine] * 3 + [fresh])
    if not (name := draw_name(world, mesh, folder.path, folder.path)):
        return False
    if folder is fresh:
        world.folders.append(folder)
        fill(world, folder, folder.version)
    elif world.random.random() < 0.7:
        fill(world, folder, world.random.choice(folder.version.fine_tunes()))
    is_new = not mesh.model_of(folder.version)
    addition = Addition(world, mesh, name, folder.path, folder.version)
    if addition.record(machine, machine.run("model", "import", f"./{folder.path}", "--name", name)):
        folder.is_in_use |= is_new or mesh.sources[name] == folder.path
    return True


def fill(world: World, folder: Folder, version: Version) -> None:
    world.site.note(f"write {version} to {folder.path}")
    version.write(world.site.folder / folder.path)
    folder.version = version
    folder.is_in_use = False
    world.accept_losses()


def alias(world: World, mesh: Mesh, machine: Machine) -> bool:
    if not (model := draw_model(world, mesh)):
        return False
    aliases = [name for name, it in mesh.names.items() if name != it.name]
    name = world.random.choice(aliases or [world.new_name("alias")])
    if mesh.names.get(name) is model:
        machine.must("model", "alias", "--rm", name)
        del mesh.names[name]
        mesh.behind.update(mesh.absent)
    else:
        machine.must("model", "alias", name, model.name)
        mesh.bind(name, model, None)
    return True


def rm(world: World, mesh: Mesh, machine: Machine) -> bool:
    if not (model := draw_model(world, mesh)):
        return False
    machine.must("rm", model.name)
    mesh.remove(model)
    world.release(mesh, model.version)
    for kept in list(world.unlisted):
        if kept.machine in mesh.members and (kept.successor is model or kept.version == model.version):
            world.unlisted.remove(kept)
    return True


def gc(world: World, mesh: Mesh, machine: Machine) -> bool:
    if not world.given:
        return False
    if mesh.has_quorum and mesh.models and all(machine in model.witnesses for model in mesh.models):
        machine.must("weights", "gc")
    else:
        machine.run("weights", "gc")
    return True


def export(world: World, mesh: Mesh, machine: Machine) -> bool:
    model = draw_model(world, mesh)
    if not model or not world.holders(mesh.live, model):
        return False
    target = world.site.folder / world.new_name("export")
    machine.must("weights", "export", target.name, "--model", model.name)
    written = read_folder(target)
    original = files_of(model.version)
    if any(name.endswith(".gguf") for name in original):
        wrong = [name for name, data in original.items() if data not in written.values()]
    else:
        exported = {key: tensor.data for key, tensor in weights_in(written).items()}
        wrong = [key for key, tensor in weights_in(original).items() if exported.get(key) != tensor.data]
    if wrong:
        raise Fault(f"an export differs from its source ({model.version.family})", f"{list(written)} lack {wrong}")
    shutil.rmtree(target)
    return True


def restore(world: World, mesh: Mesh, machine: Machine) -> bool:
    """Lists the models on a disk again, and removes those that turn out to be incomplete."""
    owed = {it.version for it in world.unlisted if it.machine is machine and not is_replaceable(world, mesh, it)}
    if not owed or not can_add(mesh):
        return False
    machine.run("model", "restore")
    mesh.behind.update(mesh.absent)

    def identify_all() -> set[str]:
        rows = listing(machine)
        for name in sorted(rows.keys() - mesh.names.keys()):
            own_name = rows[name]["name"]
            if version := identify(world, machine, name):
                mesh.bind(name, mesh.model_of(version) or Model(own_name, version, witnesses={machine}), None)
            elif own_name in mesh.names and mesh.names[own_name].version in world.given.get(name, ()):
                # A former name of a listed model whose weights are lost.
                mesh.bind(name, mesh.names[own_name], None)
        is_full = len({row["id"] for row in rows.values()}) >= MODELS_MAX
        if not is_full and (lost := [str(it) for it in owed if not mesh.model_of(it)]):
            raise Unsettled("a whole model on a disk is not restored", f"{lost} on {machine}, which lists {list(rows)}")
        return {row["name"] for row in rows.values()} - mesh.names.keys()

    for name in sorted(eventually(identify_all, world.site.timeout_s)):
        machine.must("rm", name)
        # The oracle cannot tell which version that was.
        world.unlisted = [it for it in world.unlisted if it.machine not in mesh.members]
    return True


def is_replaceable(world: World, mesh: Mesh, kept: Unlisted) -> bool:
    """Whether the mesh may be about to complete the successor."""
    successor = kept.successor
    return bool(successor and (successor.is_on_hub() or world.may_have(mesh.live, successor.version)))


def identify(world: World, machine: Machine, name: str) -> Version | None:
    """The version behind a restored name, unless requests fail. A name that a user chose must have its own weights."""
    is_generated = name.startswith("model") or name not in world.given
    candidates = world.refused.union(*world.given.values()) if is_generated else world.given[name]
    replies = {probe: ask(machine, name, probe) for probe in ("text", "image", "vector")}
    answered = tuple(probe for probe, reply in replies.items() if not isinstance(reply, str))
    matching = [it for it in candidates if all(world.references.matches(it, key, replies[key]) for key in answered)]
    if not matching:
        raise Fault("a restored name serves other weights", f"{name} on {machine}: {replies}")
    return next((version for version in matching if version.probes == answered), None)
