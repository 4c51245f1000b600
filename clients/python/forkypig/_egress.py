"""Egress policies."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from .v1 import egress_policy_pb2


@dataclass(frozen=True)
class Egress:
    """What a guest may connect to. A rule is an address, a range, a name or `*.name`, with an optional `:port`.

    `scope` or `allow` starts a new policy, so `allow=[]` closes everything. `deny` and `inject` alone add to the one
    that a VM has or inherits.
    """

    scope: Literal["all", "public", "none"] | None = None
    allow: Sequence[str] | None = None
    deny: Sequence[str] = ()
    inject: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """Headers for HTTPS requests, by host. `{{NAME}}` in a value stands for a secret."""


def message(egress: Egress | None) -> egress_policy_pb2.EgressPolicy | None:
    if egress is None:
        return None
    if isinstance(egress.allow, str) or isinstance(egress.deny, str):
        raise TypeError("allow and deny are lists of rules")
    allow = list(egress.allow or ())
    # The API cannot tell an empty list from none.
    implied = "none" if egress.allow is not None and not allow else "unspecified"
    return egress_policy_pb2.EgressPolicy(
        scope=f"EGRESS_SCOPE_{(implied if egress.scope is None else egress.scope).upper()}", allow=allow,
        deny=egress.deny,
        headers=[
            egress_policy_pb2.HeaderRule(hosts=hosts, name=name, value=value)
            for hosts, headers in egress.inject.items() for name, value in headers.items()
        ],
    )
