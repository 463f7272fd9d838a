"""Entry point for ``python -m valkey_bootstrap`` and its short form, ``python -m bootstrap``."""

from __future__ import annotations

import sys

from valkey_bootstrap.cli import main

if __name__ == "__main__":
    sys.exit(main())
