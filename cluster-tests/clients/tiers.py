"""The size of a test in each tier, and the record of what tests measure. `cluster-tests/src/tier.rs` and
`measurement.rs` do the same for the tests in Rust."""

import json
import os

TIER = os.environ.get("TEST_TIER", "quick")
if TIER not in ("quick", "nightly", "long"):
    raise ValueError(f"TEST_TIER is {TIER}, but must be quick, nightly or long")


def by_tier(quick, nightly, long):
    """Returns the value for the tier that TEST_TIER names."""
    return {"quick": quick, "nightly": nightly, "long": long}[TIER]


def record_figure(name, value, unit):
    """Prints a figure, and appends it as a line of JSON to the file that MEASUREMENTS names, if that is set.

    The name must be unique within the test, and the same in every run."""
    print(f"measured {name}: {value:.4g} {unit}", flush=True)
    if path := os.environ.get("MEASUREMENTS"):
        test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0].rpartition("/")[2]
        with open(path, "a") as file:
            file.write(json.dumps({"test": test, "name": name, "value": value, "unit": unit}) + "\n")
