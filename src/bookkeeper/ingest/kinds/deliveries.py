"""The rule for `fileKind=deliveries`: files that never change once complete. Every new path is new data.

Content is compared only within a path. A file that is delivered again stores nothing, and one that was read before it
was complete stores its remaining rows. Any other content at a stored path stops the run, unless `cleanSource` has
freed the path or `changedFiles` says what to do.
"""

from __future__ import annotations

from collections.abc import Sequence

from ..parsing.survey import Survey
from .rule import STORED_STATES, UNSETTLED, FileState, Rule

_GREW = "{} was stored before it was complete, and its further rows follow; upload under a .tmp name, or set settleTime"


class Deliveries(Rule):
    def _prepare(self) -> None:
        final = [FileState.STORED] + [FileState.CHANGED] * (self._scanner.options.changed_files != "store")
        for key, file in self._list(hard_links=False, is_final=lambda each: each.digest and each.state in final):
            if self._checkpoint[key].state == FileState.CHANGED:
                self._found.changed.append(file.name)
        stored = (item for item in self._checkpoint.items() if self.unrecognised and item[1].state in STORED_STATES)
        self._moved = {(each.path, each.modified): [key] for key, each in stored}

    def _decide(self, surveys: Sequence[Survey]) -> None:
        for survey in surveys:
            file, history = survey.file, self._history(survey.file)
            old = self._checkpoint[history[-1]] if history else None
            grown = old is not None and old.digest in survey.resumes and old.state in STORED_STATES
            equal = history or self._moved.get((file.path, file.modified), [])  # the whole source may have been moved
            if key := next(
                (key for key in reversed(equal) if self._checkpoint[key].digest == survey.whole.digest), None
            ):
                self._handle_repeat(key, survey)
            elif self._is_busy(survey):
                self._found.skipped[file.name] = UNSETTLED
            elif old is not None and grown and self._tails:
                if self._deliver_rest(history[-1], old, survey):
                    self._warn(_GREW, file.name)
            elif old is None or self._is_replaceable(old):
                self._deliver_whole(survey)
            else:
                self._leave_changed(survey)
