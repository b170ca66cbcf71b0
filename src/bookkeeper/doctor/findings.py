"""The result types of a check."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import IntEnum

UNCHECKED = "streams-unchecked"
"""The name of the finding for a check that did not run."""

NEEDS_ROLE = "to include this, use a profile with the role read or full"


class Severity(IntEnum):
    """The urgency of a finding. A higher value is more urgent."""

    NOTE = 0
    """No action is needed."""
    WARNING = 1
    """Action is needed: the cluster works, but tolerates fewer failures."""
    DANGER = 2
    """Some data cannot be read, or nothing can be written."""


@dataclass(frozen=True, slots=True)
class Finding:
    """A problem or notable condition of a cluster, with its remedy."""

    name: str
    """A stable identifier for scripts, such as `under-replicated`."""
    severity: Severity
    what: str
    """A description for people. Its wording may change."""
    advice: str = ""
    """The steps that resolve the problem, or an empty string if there are none."""

    def as_json(self) -> dict[str, str]:
        """Return the finding as `doctor --json` prints it."""
        return {"name": self.name, "severity": self.severity.name.lower(), "what": self.what, "advice": self.advice}


def by_severity(findings: Iterable[Finding]) -> list[Finding]:
    """Sort findings with the most severe first. Those of equal severity keep their order."""
    return sorted(findings, key=lambda finding: -finding.severity)
