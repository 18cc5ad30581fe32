"""The checks that follow every step."""

import itertools
import json
from typing import Any

from faults import Fault, Unanswered, Unsettled, eventually
from machines import Machine
from oracle import Mesh, Model
from probes import ask
from world import World

# The error of each probe that failed.
Errors = dict[str, str]


def check(world: World, mesh: Mesh, machine: Machine) -> None:
    """Checks the names and the health of a mesh through one of its members."""
    for name, model in mesh.names.items():
        world.given[name].add(model.version)
    # A request for lost weights may wait a minute for its 503. Giving up early is safe: if the model is only slow, the
    # attempt finds a disagreement, and the next one waits longer.
    timeouts_s = itertools.count(4, 4)

    def attempt() -> None:
        timeout_s = next(timeouts_s)
        errors = {name: own_replies(world, mesh, machine, name, timeout_s) for name in mesh.names}
        # Without a quorum, a node cannot learn of the changes that it has missed.
        if machine in mesh.behind:
            return
        for name, model in mesh.names.items():
            if not errors[name]:
                model.witnesses.update(set(mesh.live) - mesh.behind)
            elif reason := reason_to_serve(world, mesh, machine, model):
                raise Unsettled(f"a model {reason} is not served", f"{name} on {machine}: {errors[name]}")
        health_agrees(world, mesh, machine, errors)

    eventually(attempt, world.site.timeout_s)


def own_replies(world: World, mesh: Mesh, machine: Machine, name: str, timeout_s: float | None = None) -> Errors:
    """A name gives the replies of its own files, or an error. A single wrong reply is a fault."""
    version = mesh.names[name].version
    allowed = world.given[name] if machine in mesh.behind else {version}
    errors = {}
    for probe in version.probes:
        try:
            reply = ask(machine, name, probe, timeout_s)
        except Unanswered:
            reply = "no reply"
        if isinstance(reply, str):
            errors[probe] = reply
        elif not any(world.references.matches(it, probe, reply) for it in allowed):
            like = [str(it) for it in list(world.references.known) if world.references.matches(it, probe, reply)]
            detail = f"{name} on {machine} is {version}, but replies like {like or reply}"
            raise Fault(f"a name serves other weights ({probe})", detail)
    return errors


def reason_to_serve(world: World, mesh: Mesh, machine: Machine, model: Model) -> str | None:
    if not mesh.has_quorum:
        return "on the node's own disk" if not machine.is_client and world.holders([machine], model) else None
    if all(it.is_client for it in mesh.live) or model.witnesses.isdisjoint(mesh.live):
        return None
    if world.surely_have(mesh.live, model.version):
        return "on live disks"
    return "that the hub still has" if model.is_on_hub() else None


def weights_survive(world: World) -> None:
    """Weights leave their last disk only after a removal, or for a successor that is whole on live members."""
    stored = set()
    for mesh in world.meshes:
        for model in mesh.models:
            if world.surely_have(mesh.members, model.version):
                stored.add((mesh, model.version))
            elif (mesh, model.version) in world.stored and not world.may_have(mesh.members, model.version):
                raise Fault("the last copy of a listed model is deleted", f"{model.name} ({model.version})")
    world.stored = stored
    for kept in list(world.unlisted):
        # Look at the disk first: the successor may become whole at any moment.
        is_gone = not world.may_have([kept.machine], kept.version)
        mesh = world.mesh_of(kept.machine)
        if mesh and kept.machine.is_up:
            is_superseded = kept.successor and world.may_have(mesh.live, kept.successor.version)
            if is_superseded or mesh.model_of(kept.version):
                world.unlisted.remove(kept)
                continue
        if is_gone:
            victim = "a version without a whole successor" if kept.successor else "an unlisted model"
            raise Fault(f"{victim} is deleted", f"{kept.version} on {kept.machine}")


def listing(machine: Machine) -> dict[str, Any]:
    """The row of `coel ls` for each name and alias."""
    rows = machine.query("ls")
    if leaving := [row["name"] for row in rows if row["state"] == "removing"]:
        raise Unsettled("a removed model stays listed", f"{leaving} on {machine}")
    return {name: row for row in rows for name in [row["name"], *row["aliases"]]}


def health_agrees(world: World, mesh: Mesh, machine: Machine, errors: dict[str, Errors]) -> None:
    """`ls`, `doctor` and `/readyz` agree with what the requests got."""
    rows = listing(machine)
    if rows.keys() != mesh.names.keys():
        raise Unsettled("ls has other names", f"{machine} lists {sorted(rows)}, not {sorted(mesh.names)}")

    def compare(tool: str, model: Model, problem: str | None) -> None:
        if failed := errors[model.name]:
            if not problem:
                kind = f"{tool} misses a failing model ({next(iter(failed))})"
                raise Unsettled(kind, f"{model.name} on {machine}: {failed}")
        # A model that is left only in memory may be reported already.
        elif problem and world.surely_have(mesh.live, model.version):
            raise Unsettled(f"{tool} blames a model that serves", f"{model.name} on {machine}: {problem}")

    for model in mesh.models:
        compare("ls", model, rows[model.name]["problem"])

    # Readiness is that of the default model, or else of the embedding models. Mixed results allow either status.
    deciding = [model for model in mesh.models if rows[model.name]["default"]] or mesh.models
    outcomes = {probe not in errors[model.name] for model in deciding for probe in model.version.probes} or {False}
    status, body = machine.request("/readyz")
    if (status == 200) not in outcomes:
        raise Unsettled(f"/readyz is {status} in spite of the requests", f"{machine}: {body}; errors: {errors}")

    # Doctor is the costliest check, so it runs only if there is news.
    situation = (machine.process, mesh.live, mesh.contents(), errors)
    if world.examined.get(machine) == situation:
        return
    doctor = machine.execute(("doctor", "--json"), {})
    problems = {it["check"]: it["found"] for it in json.loads(doctor.stdout) if it["remedy"]}
    for model in mesh.models:
        compare("doctor", model, problems.get(f"model {model.name}"))
    if doctor.returncode != int(bool(problems)) or (outcomes == {True} and "answers" in problems):
        raise Unsettled("doctor's verdict is wrong", f"{machine}: exit {doctor.returncode} with {problems}")
    world.examined[machine] = situation
