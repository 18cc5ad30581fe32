"""Draws and runs the steps of one history."""

import shutil
import signal
import tempfile
import traceback
from argparse import Namespace
from dataclasses import dataclass, field
from pathlib import Path

import invariants
import machine_actions
import model_actions
from faults import CANCELLED, Fault
from hub import Hub
from machines import Site
from probes import References
from world import World

WEIGHTS = {
    model_actions.publish: 10,
    model_actions.publish_update: 8,
    model_actions.squash: 4,
    model_actions.pull: 10,
    model_actions.import_folder: 10,
    model_actions.alias: 4,
    model_actions.rm: 6,
    model_actions.gc: 8,
    model_actions.export: 5,
    model_actions.restore: 12,
    machine_actions.found: 8,
    machine_actions.join: 8,
    machine_actions.leave: 2,
    machine_actions.forget: 10,
    machine_actions.stop: 3,
    machine_actions.kill: 3,
    machine_actions.start: 14,
    machine_actions.lose_file: 8,
    machine_actions.lose_log: 4,
}
PULL_AFTER_NEWS = 200


@dataclass
class Outcome:
    seed: int
    # The action of each step that passed.
    passed: list[str] = field(default_factory=list)
    fault: Fault | None = None
    report: str = ""


def step(world: World, skipped: list[str]) -> str:
    mesh = world.random.choice(world.meshes)
    before = mesh.contents()
    if mesh.live:
        machine = world.random.choice(mesh.live)
        odds = WEIGHTS | ({model_actions.pull: PULL_AFTER_NEWS} if world.news else {})
        weights = {action: weight for action, weight in odds.items() if action.__name__ not in skipped}
        while not (action := world.random.choices(list(weights), list(weights.values()))[0])(world, mesh, machine):
            del weights[action]
        # The node that took the command must serve the new contents at once. Its peers get them with the log.
        if changed := [name for name, version in mesh.contents().items() if before.get(name, version) != version]:
            for name in changed:
                invariants.own_replies(world, mesh, machine, name)
            if len(mesh.live) > 1:
                world.settle(mesh)
    else:
        action = machine_actions.start
        action(world, mesh)
    mesh = mesh if mesh in world.meshes else world.meshes[-1]
    invariants.weights_survive(world)
    if mesh.live:
        invariants.check(world, mesh, world.random.choice(mesh.live))
        invariants.weights_survive(world)
    return action.__name__


def finish(world: World) -> None:
    """Starts every member, restores the unlisted models, and checks every node."""
    for mesh in world.meshes:
        while machine_actions.start(world, mesh):
            invariants.weights_survive(world)
        for machine in mesh.members:
            model_actions.restore(world, mesh, machine)
            invariants.check(world, mesh, machine)
            invariants.weights_survive(world)


def run(options: Namespace, references: References, seed: int, steps: int) -> Outcome:
    """Keeps the folder of a history that fails."""
    outcome = Outcome(seed)
    hub = Hub()
    site = Site(options.coel, Path(tempfile.mkdtemp(prefix=f"coel-{seed}-")), hub.url, options.timeout)
    site.transcript.append("export " + " ".join(f"{key}={value}" for key, value in site.environment().items()))
    world = World(seed, options.machines, site, hub, references)
    try:
        machine_actions.create_mesh(world, machine_actions.new_machine(world))
        for number in range(1, steps + 1):
            site.note(f"step {number}")
            outcome.passed.append(step(world, options.skip))
        site.note("final checks")
        finish(world)
    except Exception as error:  # noqa: BLE001 (an unexpected reply needs its transcript too)
        if not CANCELLED.is_set():
            outcome.fault = error if isinstance(error, Fault) else Fault("the test breaks", traceback.format_exc())
            outcome.report = "\n".join([f"cd {site.folder}", *site.transcript])
    finally:
        for machine in world.machines:
            machine.stop(signal.SIGKILL)
        hub.shutdown()
        hub.server_close()
    if not outcome.fault:
        shutil.rmtree(site.folder)
    return outcome
