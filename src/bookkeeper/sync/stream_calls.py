"""The blocking methods of streams that are derived from asyncio ones. The public classes inherit them.

Type checkers and the API reference read `stream_calls.pyi`, which `make docs` generates from this file.
"""

from .. import Namespace as AsyncNamespace
from .. import StagedSegment as AsyncStagedSegment
from .. import Staging as AsyncStaging
from .. import StreamReader as AsyncStreamReader
from .. import StreamWriter as AsyncStreamWriter
from .. import Subscriptions as AsyncSubscriptions
from .operations import Wrapper, blocking, iterating


class NamespaceCalls(Wrapper):
    create = blocking(AsyncNamespace.create, doc="Create a stream; with `columns`, a typed one.")
    add_columns = blocking(AsyncNamespace.add_columns)
    exists = blocking(AsyncNamespace.exists)
    delete = blocking(AsyncNamespace.delete)
    rename = blocking(AsyncNamespace.rename)
    first = blocking(AsyncNamespace.first)
    last = blocking(AsyncNamespace.last)
    count = blocking(AsyncNamespace.count)
    lag = blocking(AsyncNamespace.lag)
    position_for = blocking(AsyncNamespace.position_for)
    verify = iterating(AsyncNamespace.verify)
    recover = blocking(AsyncNamespace.recover)
    recover_abandoned = blocking(AsyncNamespace.recover_abandoned)
    maintain = blocking(AsyncNamespace.maintain)
    run_maintenance = blocking(AsyncNamespace.run_maintenance)
    truncate = blocking(AsyncNamespace.truncate)
    purge = blocking(AsyncNamespace.purge)
    enable_merging = blocking(
        AsyncNamespace.enable_merging,
        doc="Allow this namespace's streams to merge small segments, which releases up to 0.3.0 cannot read.",
    )
    compact = blocking(AsyncNamespace.compact)
    seal = blocking(AsyncNamespace.seal)
    stage = blocking(AsyncNamespace.stage, via="_open_staging")
    give_up_staging = blocking(AsyncNamespace.give_up_staging)
    last_published = blocking(AsyncNamespace.last_published)
    sinks = iterating(AsyncNamespace.sinks)
    delete_sink = blocking(AsyncNamespace.delete_sink)
    join_staging = blocking(AsyncNamespace.join_staging, via="_open_staging")
    collect_staged = blocking(AsyncNamespace.collect_staged)
    policy = blocking(AsyncNamespace.policy)
    codec = blocking(AsyncNamespace.codec)
    schema = blocking(AsyncNamespace.schema)
    set_policy = blocking(AsyncNamespace.set_policy)
    update_policy = blocking(AsyncNamespace.update_policy)
    archives = blocking(AsyncNamespace.archives)
    add_archive = blocking(AsyncNamespace.add_archive)
    remove_archive = blocking(AsyncNamespace.remove_archive)
    info = blocking(AsyncNamespace.info)
    list = iterating(AsyncNamespace.list)
    watch = iterating(AsyncNamespace.watch)
    watch_segments = iterating(AsyncNamespace.watch_segments)
    unbind = blocking(AsyncNamespace.unbind)
    open_writer = blocking(
        AsyncNamespace.open_writer, via="_open_writer", doc="Become the exclusive writer of a stream."
    )
    open_reader = blocking(
        AsyncNamespace.open_reader, via="_open_reader", doc="Open a reader. The start is resolved before this returns."
    )


class SubscriptionsCalls(Wrapper):
    get = blocking(AsyncSubscriptions.get)
    list = blocking(AsyncSubscriptions.list)
    commit = blocking(AsyncSubscriptions.commit)
    delete = blocking(AsyncSubscriptions.delete)


class StreamWriterCalls(Wrapper):
    confirm_ownership = blocking(
        AsyncStreamWriter.confirm_ownership,
        doc="Prove that no other writer had opened the stream when this call began, or raise `NotOwnerError`.",
    )
    ownership_lost = blocking(AsyncStreamWriter.ownership_lost)
    lock_requested = blocking(AsyncStreamWriter.lock_requested)
    flush = blocking(AsyncStreamWriter.flush, via="_after_posts")
    roll = blocking(AsyncStreamWriter.roll, via="_after_posts")


class StagingCalls(Wrapper):
    open_segment = blocking(AsyncStaging.open_segment, via="_open_segment")
    merge = blocking(AsyncStaging.merge)
    beat = blocking(AsyncStaging.beat)


class StagedSegmentCalls(Wrapper):
    append_batch = blocking(AsyncStagedSegment.append_batch)
    finish = blocking(AsyncStagedSegment.finish)
    abort = blocking(AsyncStagedSegment.abort)


class StreamReaderCalls(Wrapper):
    ack = blocking(
        AsyncStreamReader.ack,
        doc="Store where the subscriber resumes: at a position, after a record, or by default where the reader is.",
    )
    locate = blocking(AsyncStreamReader.locate)
