"""Names the causes of a failed connection that its error code does not distinguish.

Error codes are public, so several causes share one. Callers decide by the code and the cause, never by the message.
"""

from __future__ import annotations

from typing import Literal

FailureCause = Literal[
    "other",
    "reset",  # the peer reset the connection
    "closed",  # the peer closed the connection instead of replying
    "client-certificate-missing",  # the server probably requires one
    "client-certificate-rejected",  # the server probably does not trust it
    "certificate-name",  # the server's certificate is not valid for the address
    "no-cluster-mode",  # an announced address reaches a standalone server
]

REJECTED_CERTIFICATE_HINT = (
    "pass a valid client certificate from a CA that the server trusts, with --tls-cert and --tls-key"
)


def client_certificate_hint(*causes: FailureCause) -> str:
    """Return a hint if any of these causes is the client certificate, otherwise ""."""
    if "client-certificate-rejected" in causes:
        return REJECTED_CERTIFICATE_HINT
    if "client-certificate-missing" in causes:
        return "pass one with --tls-cert and --tls-key"
    return ""
