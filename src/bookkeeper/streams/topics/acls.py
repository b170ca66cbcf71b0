"""The stored ACLs of a namespace's brokers (docs/reference/acls.md)."""

from ...topics.acls import Acl, AclFilter, Acls, InvalidAclError, Operation, PatternType, Permission, ResourceType

__all__ = ["Acl", "AclFilter", "Acls", "InvalidAclError", "Operation", "PatternType", "Permission", "ResourceType"]
