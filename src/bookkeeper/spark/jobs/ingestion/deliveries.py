"""The rule for `fileKind=deliveries`: files that never change once complete. Every new path is new data.

Content is compared only within a path. A file that is delivered again stores nothing, and one that was read before it
was complete stores its remaining rows. Any other content at a stored path is reported, unless `cleanSource` has freed
the path or `changedFiles=store` is set.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from .listing import SourceFile
from .rule import PROBES_PER_LINE, STORED_STATES, UNSETTLED, FileRecord, FileState, Rule, record_of
from .survey import Survey

_AGAIN = "{} was delivered again with the stored content, and is not stored twice; if it is new, vary its name"
_GREW = "{} was stored before it was complete, and its further rows follow; upload under a .tmp name, or set settleTime"


class Deliveries(Rule):
    def _prepare(self) -> None:
        self._by_path: dict[str, list[str]] = defaultdict(list)
        versions: dict[object, FileRecord] = {}
        for key, each in self._checkpoint.items():
            if each.state in (*STORED_STATES, FileState.REMOVED):
                self._by_path[self._path(each.name)].append(key)
            if each.digest and (each.state == FileState.STORED or self._is_still_changed(each)):
                versions[each[:3]] = each
        self.files, self.unrecognised = [file for file in self._listing.without_links(hard=False) if file.size], []
        for file in self.files:
            if (known := versions.get((file.name, file.size, file.modified))) is None:
                self.unrecognised.append(file)
            elif known.state == FileState.CHANGED:
                self._found.changed.append(file.name)
        stored = (item for item in self._checkpoint.items() if self.unrecognised and item[1].state in STORED_STATES)
        self._moved = {(each.path, each.modified): [key] for key, each in stored}

    def lengths(self, file: SourceFile) -> list[int]:
        return [self._checkpoint[key].length for key in self._history(file)[-PROBES_PER_LINE:]]

    def _is_still_changed(self, known: FileRecord) -> bool:
        return known.state == FileState.CHANGED and self._scanner.options.changed_files != "store"

    def _history(self, file: SourceFile) -> list[str]:
        """Return the records of the files that have had this file's name, oldest first."""
        return self._by_path.get(self._path(file.name), [])

    def _decide(self, surveys: Sequence[Survey]) -> None:
        for survey in surveys:
            file, history = survey.file, self._history(survey.file)
            old = self._checkpoint[history[-1]] if history else None
            grown = old is not None and old.digest in survey.resumes and old.state in STORED_STATES
            equal = history or self._moved.get((file.path, file.modified), [])  # the whole source may have been moved
            if key := next((key for key in equal if self._checkpoint[key].digest == survey.whole.digest), None):
                if self._checkpoint[key].modified != file.modified:
                    self._warn(_AGAIN, file.name)
                self._found.notes[key] = record_of(survey)
            elif survey.active or self._is_unsettled(file, False):
                self._found.skipped[file.name] = UNSETTLED
            elif old is not None and grown and self._tails:
                if self._deliver_rest(history[-1], old, survey):
                    self._warn(_GREW, file.name)
            elif old is None or old.state == FileState.REMOVED or self._scanner.options.changed_files == "store":
                self._deliver_whole(survey)
            else:
                self._found.changed.append(file.name)
                self._found.notes[f"changed {file.name}"] = record_of(survey)._replace(state=FileState.CHANGED)
