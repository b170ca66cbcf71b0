"""Ingest's scanner for tests that read whole files instead of surveyed parts."""

from bookkeeper.ingest.parsing import scanning
from bookkeeper.spark.errors import JobError


class Scanner(scanning.Scanner):
    def inspect(self, files):
        return super().inspect(self._parts(files))

    def scan(self, files, schema, warn):
        return super().scan(self._parts(files), schema, warn)

    def batches(self, file, schema, warn):
        return self.scan([file], schema, warn)

    def _parts(self, files):
        for survey in map(self.survey, files):
            if survey.error or survey.active:
                raise JobError(survey.error or scanning.CHANGED)
            yield from survey.parts(survey.start, survey.whole.end)
