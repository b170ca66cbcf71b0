"""Chooses the test files that a slow host leaves to a later run, so that it can finish the others in time."""

import json

STAGES = ("standard", "interop")
LEAST_SECONDS = 4
"""Only files that add this much to their stage are recorded, and so may be postponed."""

MOST = 0.45
"""The largest share of a stage that is postponed."""


def recorded_files(durations, stage):
    """Return the seconds that each slow file adds to a stage."""
    return {name.partition(" ")[2]: seconds for name, seconds in durations.items() if name.startswith(f"{stage} ")}


def record_files(durations, stage, files):
    """Divide the stage's duration among its files, in proportion to their measured seconds."""
    for path in recorded_files(durations, stage):
        del durations[f"{stage} {path}"]
    total = sum(files.values())
    shares = {path: round(durations[stage] * seconds / total) for path, seconds in files.items()}
    durations |= {f"{stage} {path}": seconds for path, seconds in shares.items() if seconds >= LEAST_SECONDS}


def postpone(durations, stage, share, state, day):
    """Return the files that make up `share` of a stage, with their seconds.

    The files take turns. The file `state` names the last one that was postponed; without it, the day selects one.
    """
    files, chosen = recorded_files(durations, stage), {}
    paths = sorted(files)
    try:
        first = paths.index(json.loads(state.read_text())) + 1
    except (FileNotFoundError, ValueError):
        first = day % 3 * len(paths) // 3
    for path in (paths[first:] + paths[:first])[:-1]:
        if sum(chosen.values()) >= min(share, MOST) * durations[stage]:
            break
        chosen[path] = files[path]
    if chosen:
        state.parent.mkdir(parents=True, exist_ok=True)
        state.write_text(json.dumps([*chosen][-1]))
    return chosen
