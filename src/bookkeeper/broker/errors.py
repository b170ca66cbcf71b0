"""Kafka's error codes, and the mapping of storage errors to them."""

from __future__ import annotations

from enum import IntEnum

from .. import EndOfStreamError
from ..errors import BookKeeperError, ConfigurationError, NotEnoughBookiesError, StreamNotFoundError
from ..topics.errors import (
    InvalidPartitionsError,
    InvalidReplicationFactorError,
    InvalidTopicConfigError,
    InvalidTopicError,
    TopicExistsError,
    TopicLimitError,
    TopicNotFoundError,
)
from ..topics.offloaded_files import OffloadedTopicError
from ..topics.transactions.rules import Reason, Refused

MAX_MESSAGE_LENGTH = 2000


class Code(IntEnum):
    """The Kafka error codes that this broker returns."""

    NONE = 0
    OFFSET_OUT_OF_RANGE = 1
    CORRUPT_MESSAGE = 2
    UNKNOWN_TOPIC_OR_PARTITION = 3
    LEADER_NOT_AVAILABLE = 5
    NOT_LEADER_OR_FOLLOWER = 6
    REQUEST_TIMED_OUT = 7
    MESSAGE_TOO_LARGE = 10
    OFFSET_METADATA_TOO_LARGE = 12
    COORDINATOR_LOAD_IN_PROGRESS = 14
    COORDINATOR_NOT_AVAILABLE = 15
    NOT_COORDINATOR = 16
    INVALID_TOPIC_EXCEPTION = 17
    NOT_ENOUGH_REPLICAS = 19
    INVALID_REQUIRED_ACKS = 21
    ILLEGAL_GENERATION = 22
    INCONSISTENT_GROUP_PROTOCOL = 23
    INVALID_GROUP_ID = 24
    UNKNOWN_MEMBER_ID = 25
    INVALID_SESSION_TIMEOUT = 26
    REBALANCE_IN_PROGRESS = 27
    TOPIC_AUTHORIZATION_FAILED = 29
    GROUP_AUTHORIZATION_FAILED = 30
    CLUSTER_AUTHORIZATION_FAILED = 31
    INVALID_TIMESTAMP = 32
    UNSUPPORTED_SASL_MECHANISM = 33
    ILLEGAL_SASL_STATE = 34
    UNSUPPORTED_VERSION = 35
    TOPIC_ALREADY_EXISTS = 36
    INVALID_PARTITIONS = 37
    INVALID_REPLICATION_FACTOR = 38
    INVALID_REPLICA_ASSIGNMENT = 39
    INVALID_CONFIG = 40
    INVALID_REQUEST = 42
    UNSUPPORTED_FOR_MESSAGE_FORMAT = 43
    POLICY_VIOLATION = 44
    OUT_OF_ORDER_SEQUENCE_NUMBER = 45
    DUPLICATE_SEQUENCE_NUMBER = 46
    INVALID_PRODUCER_EPOCH = 47
    INVALID_TXN_STATE = 48
    INVALID_PRODUCER_ID_MAPPING = 49
    INVALID_TRANSACTION_TIMEOUT = 50
    CONCURRENT_TRANSACTIONS = 51
    TRANSACTIONAL_ID_AUTHORIZATION_FAILED = 53
    SECURITY_DISABLED = 54
    OPERATION_NOT_ATTEMPTED = 55
    KAFKA_STORAGE_ERROR = 56
    SASL_AUTHENTICATION_FAILED = 58
    NON_EMPTY_GROUP = 68
    GROUP_ID_NOT_FOUND = 69
    FETCH_SESSION_ID_NOT_FOUND = 70
    INVALID_FETCH_SESSION_EPOCH = 71
    TOPIC_DELETION_DISABLED = 73
    FENCED_LEADER_EPOCH = 74
    UNKNOWN_LEADER_EPOCH = 75
    UNSUPPORTED_COMPRESSION_TYPE = 76
    MEMBER_ID_REQUIRED = 79
    GROUP_MAX_SIZE_REACHED = 81
    FENCED_INSTANCE_ID = 82
    NO_REASSIGNMENT_IN_PROGRESS = 85
    GROUP_SUBSCRIBED_TO_TOPIC = 86
    INVALID_RECORD = 87
    UNSTABLE_OFFSET_COMMIT = 88
    PRODUCER_FENCED = 90
    RESOURCE_NOT_FOUND = 91
    DUPLICATE_RESOURCE = 92
    UNACCEPTABLE_CREDENTIAL = 93
    UNKNOWN_TOPIC_ID = 100
    TRANSACTIONAL_ID_NOT_FOUND = 105
    FETCH_SESSION_TOPIC_ID_ERROR = 106
    FENCED_MEMBER_EPOCH = 110
    UNRELEASED_INSTANCE_ID = 111
    UNSUPPORTED_ASSIGNOR = 112
    STALE_MEMBER_EPOCH = 113
    MISMATCHED_ENDPOINT_TYPE = 114
    TRANSACTION_ABORTABLE = 120
    INVALID_REGULAR_EXPRESSION = 128


class KafkaError(BookKeeperError):
    """A failure to report to the client. Responses that have an `error_message` field also carry the text."""

    def __init__(self, code: Code, message: str = "") -> None:
        super().__init__(message[:MAX_MESSAGE_LENGTH])
        self.error_code = code

    def fields(self) -> dict[str, object]:
        return {"error_code": self.error_code, "error_message": str(self) or None}


class StartConflictError(ConfigurationError):
    """The broker's address or node id is unavailable. A later start may succeed with the same settings."""


class CloseConnection(Exception):
    """Raised to close a client's connection. Its earlier requests still get their responses."""


_CODES: dict[type[BaseException], Code] = {
    TopicNotFoundError: Code.UNKNOWN_TOPIC_OR_PARTITION,
    TopicExistsError: Code.TOPIC_ALREADY_EXISTS,
    InvalidTopicError: Code.INVALID_TOPIC_EXCEPTION,
    InvalidPartitionsError: Code.INVALID_PARTITIONS,
    InvalidTopicConfigError: Code.INVALID_CONFIG,
    InvalidReplicationFactorError: Code.INVALID_REPLICATION_FACTOR,
    TopicLimitError: Code.POLICY_VIOLATION,
    OffloadedTopicError: Code.POLICY_VIOLATION,
    StreamNotFoundError: Code.UNKNOWN_TOPIC_OR_PARTITION,
    EndOfStreamError: Code.POLICY_VIOLATION,
    NotEnoughBookiesError: Code.NOT_ENOUGH_REPLICAS,
}

_REFUSALS = {
    Reason.UNKNOWN_PRODUCER: Code.INVALID_PRODUCER_ID_MAPPING,
    Reason.FENCED: Code.INVALID_PRODUCER_EPOCH,
    Reason.BUSY: Code.CONCURRENT_TRANSACTIONS,
    Reason.WRONG_STATE: Code.INVALID_TXN_STATE,
    Reason.TOO_MANY_IDS: Code.POLICY_VIOLATION,
    Reason.TOO_LARGE: Code.POLICY_VIOLATION,
}


def kafka_error(error: BaseException, default: Code) -> KafkaError:
    """Convert an exception to a Kafka error. `default` should be a code that clients retry for the API in question."""
    if isinstance(error, KafkaError):
        return error
    if isinstance(error, Refused):
        return KafkaError(_REFUSALS[error.reason], str(error))
    return KafkaError(_CODES.get(type(error), default), str(error))
