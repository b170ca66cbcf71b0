"""Changes a Delta table as its owner would with Spark, by writing the log directly. It uses the patched clock."""

import json
import time

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable


class DeltaOwner:
    def __init__(self, folder):
        self.folder, self.log = folder, folder / "_delta_log"

    def numbers(self):
        return sorted(int(path.stem) for path in self.log.glob("[0-9]*.json") if path.stem.isdecimal())

    def actions(self, number):
        return [json.loads(line) for line in (self.log / f"{number:020}.json").read_text().splitlines()]

    def commit(self, *actions, number=None, **info):
        """Write a commit, over any that has its `number`."""
        number = self.numbers()[-1] + 1 if number is None else number
        info = {"timestamp": int(time.time() * 1000), "operation": "VACUUM END", "operationParameters": {}} | info
        (self.log / "owner").write_text("".join(json.dumps(each) + "\n" for each in ({"commitInfo": info}, *actions)))
        (self.log / "owner").replace(self.log / f"{number:020}.json")
        return number

    def settings(self):
        return DeltaTable(self.folder).metadata().configuration

    def set(self, **settings):
        table = DeltaTable(self.folder)
        old = table.metadata()
        metadata = {
            "id": str(old.id),
            "format": {"provider": "parquet", "options": {}},
            "schemaString": table.schema().to_json(),
            "partitionColumns": old.partition_columns,
            "configuration": old.configuration | {f"delta.{name}": value for name, value in settings.items()},
        }
        return self.commit({"metaData": metadata}, operation="SET TBLPROPERTIES")

    def _live(self, version=None):
        """Return the action that adds each file of a version, with bounds for its column `secret`."""
        found = []
        for each in pa.table(DeltaTable(self.folder, version=version).get_add_actions()).to_pylist():
            bounds = {f"{end}Values": {"secret": (each.get(end) or {}).get("secret")} for end in ("min", "max")}
            stats = {"numRecords": each["num_records"], "tightBounds": False} | bounds
            vector = {name: value for name, value in (each.get("deletion_vector") or {}).items() if value is not None}
            action = {"path": each["path"], "size": each["size_bytes"], "partitionValues": {}, "modificationTime": 1}
            found.append(action | {"stats": json.dumps(stats)} | ({"deletionVector": vector} if vector else {}))
        return found

    def _replace(self, removed, added, *, changes=True, **info):
        now, flag = int(time.time() * 1000), {"dataChange": changes}
        removals = ({"remove": each | flag | {"deletionTimestamp": now}} for each in removed)
        number = self.commit(*removals, *({"add": each | flag} for each in added), **info)
        self.write_checksum(number)

    def rewrite(self, rows, *, deleted=None):
        """Replace all files with one of these rows. Spark's commit quotes the condition of a DELETE."""
        pq.write_table(rows, path := self.folder / f"part-{self.numbers()[-1]}-{time.time_ns()}.parquet")
        added = {"path": path.name, "size": path.stat().st_size, "partitionValues": {}, "modificationTime": 1}
        added["stats"] = json.dumps({"numRecords": len(rows)})
        info = {"operation": "DELETE", "operationParameters": {"predicate": deleted}} if deleted else {}
        self._replace(self._live(), [added], changes=bool(deleted), **info)

    def restore(self, version):
        old, new = ({repr((f["path"], f.get("deletionVector"))): f for f in self._live(v)} for v in (version, None))
        removed, added = ([one[key] for key in one.keys() - other.keys()] for one, other in ((new, old), (old, new)))
        self._replace(removed, added, operation="RESTORE", operationParameters={"version": str(version)})

    def write_checksum(self, number):
        """For a small table, Spark's checksum file has every file's statistics."""
        table, files = DeltaTable(self.folder), [each | {"dataChange": False} for each in self._live()]
        old, protocol = table.metadata(), table.protocol()
        names = "minReaderVersion", "minWriterVersion", "writerFeatures", "readerFeatures"
        summary = {
            "tableSizeBytes": sum(each["size"] for each in files),
            "numFiles": len(files),
            "numMetadata": 1,
            "numProtocol": 1,
            "protocol": {name: value for name, value in zip(names, protocol, strict=True) if value is not None},
            "metadata": {
                "id": str(old.id),
                "format": {"provider": "parquet", "options": {}},
                "schemaString": table.schema().to_json(),
                "partitionColumns": [],
                "configuration": old.configuration,
            },
            "allFiles": files,
        }
        (self.log / f"{number:020}.crc").write_text(json.dumps(summary))

    def clean_log(self, is_expired):
        """Write a checkpoint, and delete what precedes the newest one whose commit `is_expired`."""
        DeltaTable(self.folder).create_checkpoint()
        checkpoints = (int(path.name[:20]) for path in self.log.glob("*.checkpoint.parquet"))
        kept = max((each for each in checkpoints if is_expired(self.log / f"{each:020}.json")), default=0)
        for path in self.log.glob("[0-9]*"):
            if int(path.name[:20]) < kept:
                path.unlink()
