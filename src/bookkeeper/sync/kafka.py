"""The blocking wrappers of a namespace's Kafka topics, consumer groups, ACLs and users."""

from .. import AclAdmin as AsyncAclAdmin
from .. import GroupAdmin as AsyncGroupAdmin
from .. import QuotaAdmin as AsyncQuotaAdmin
from .. import TopicAdmin as AsyncTopicAdmin
from .. import TopicProducer as AsyncTopicProducer
from .. import TransactionAdmin as AsyncTransactionAdmin
from .. import UserAdmin as AsyncUserAdmin
from .operations import Operations, Wrapper, blocking, iterating
from .topic_reads import read_in_bulk


class TopicProducerCalls(Wrapper):
    send = blocking(AsyncTopicProducer.send)


class TopicAdmin(Operations):
    """The blocking equivalent of `bookkeeper.TopicAdmin`. Each call also accepts `timeout`."""

    list = blocking(AsyncTopicAdmin.list)
    get = blocking(AsyncTopicAdmin.get)
    info = blocking(AsyncTopicAdmin.info)
    configs = blocking(AsyncTopicAdmin.configs)
    read = iterating(AsyncTopicAdmin.read, in_bulk=read_in_bulk)
    open_producer = blocking(
        AsyncTopicAdmin.open_producer, via="_open_producer", doc="Open a producer for an existing topic."
    )
    brokers = blocking(AsyncTopicAdmin.brokers)
    create = blocking(AsyncTopicAdmin.create)
    alter = blocking(AsyncTopicAdmin.alter)
    awaiting_compaction = blocking(AsyncTopicAdmin.awaiting_compaction)
    enable_compaction = blocking(AsyncTopicAdmin.enable_compaction)
    identify = blocking(AsyncTopicAdmin.identify)
    delete = blocking(AsyncTopicAdmin.delete)


class GroupAdmin(Operations):
    """The blocking equivalent of `bookkeeper.GroupAdmin`. Each call also accepts `timeout`."""

    list = blocking(AsyncGroupAdmin.list)
    info = blocking(AsyncGroupAdmin.info)
    reset = blocking(AsyncGroupAdmin.reset)
    delete = blocking(AsyncGroupAdmin.delete)


class TransactionAdmin(Operations):
    """The blocking equivalent of `bookkeeper.TransactionAdmin`. Each call also accepts `timeout`."""

    list = blocking(AsyncTransactionAdmin.list)
    abort = blocking(AsyncTransactionAdmin.abort)


class AclAdmin(Operations):
    """The blocking equivalent of `bookkeeper.AclAdmin`. Each call also accepts `timeout`."""

    list = blocking(AsyncAclAdmin.list)
    add = blocking(AsyncAclAdmin.add)
    remove = blocking(AsyncAclAdmin.remove)
    inert = blocking(AsyncAclAdmin.inert)
    unenforced_at = blocking(AsyncAclAdmin.unenforced_at)


class UserAdmin(Operations):
    """The blocking equivalent of `bookkeeper.UserAdmin`. Each call also accepts `timeout`."""

    list = blocking(AsyncUserAdmin.list)
    set_password = blocking(AsyncUserAdmin.set_password)
    delete = blocking(AsyncUserAdmin.delete)
    ignored_at = blocking(AsyncUserAdmin.ignored_at)


class QuotaAdmin(Operations):
    """The blocking equivalent of `bookkeeper.QuotaAdmin`. Each call also accepts `timeout`."""

    list = blocking(AsyncQuotaAdmin.list)
    set = blocking(AsyncQuotaAdmin.set)
    delete = blocking(AsyncQuotaAdmin.delete)
