"""Keeps the fields that `Status`, `ClientAccess` and `Deployment` had in 6cdf782, before they had `credentials`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from valkey_bootstrap._compat_arguments import Arguments, accepts_legacy_kwargs
from valkey_bootstrap.reconcile.connections.credentials import Credentials


def _as_credentials(old: Arguments, others: Arguments) -> Arguments:
    credentials = others.get("credentials") or Credentials()
    if "ca_file" in old and old["ca_file"] is None:
        # This stood for a planned cluster, whose file does not exist yet.
        return {"credentials": replace(credentials, **{**old, "ca_file": ""}), "planned": True}
    return {"credentials": replace(credentials, **old)}


accepts_legacy_credentials = accepts_legacy_kwargs("user", "password_file", "tls", "ca_file", convert=_as_credentials)


class LegacyCredentialFields:
    """Adds the legacy fields to a class that has `credentials`."""

    __slots__ = ()
    if TYPE_CHECKING:

        @property
        def credentials(self) -> Credentials: ...

    @property
    def user(self) -> str | None:
        return self.credentials.user

    @property
    def named_user(self) -> str:
        return self.user if self.user and self.user != "default" else ""

    @property
    def password_file(self) -> str:
        return self.credentials.password_file

    @property
    def tls(self) -> bool:
        return self.credentials.tls

    @property
    def ca_file(self) -> str:
        return self.credentials.ca_file
