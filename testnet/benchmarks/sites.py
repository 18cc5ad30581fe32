"""Decode at the slower of two sites 80 ms apart, over that of the same site alone.

    python3 testnet/benchmarks/sites.py target/release/coel-testnet

Runs the scenario `two-sites`, and then its slower site as a mesh of its own. The scenario's first run gives the planner
time to see the users, and the second one is measured.
"""

import json
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

SCENARIO = Path(__file__).parent.parent / "scenarios" / "two-sites.toml"
TESTNET = sys.argv[1]


def tokens_s(scenario: Path, node: int) -> float:
    """The median decode speed of the requests to the node with this index."""
    done = subprocess.run([TESTNET, "run", str(scenario), "--json"], stdout=subprocess.PIPE, check=False)
    report = json.loads(done.stdout)
    routes = [event["what"] for event in report["events"]]
    print(json.dumps({"routes": routes, "failures": report["failures"]}), flush=True)
    speeds = [reply["tokens_per_s"] for reply in report["answers"] if reply["node"] == node and reply["tokens_per_s"]]
    return float(statistics.median(speeds))


def town_alone() -> str:
    """The scenario without the city and without expectations."""
    lines = SCENARIO.read_text().partition("[expect]")[0].replace('"city-1", "town-1"', '"town-1"').splitlines()
    return "\n".join(line for line in lines if "city" not in line).replace("requests = 36", "requests = 9")


together = tokens_s(SCENARIO, node=3)
with tempfile.TemporaryDirectory() as folder:
    path = Path(folder) / "town.toml"
    path.write_text(town_alone())
    alone = tokens_s(path, node=0)
print(json.dumps({"tokens_s": [round(alone, 1), round(together, 1)], "over_alone": round(together / alone, 2)}))
