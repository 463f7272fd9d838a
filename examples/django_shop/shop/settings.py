"""Django reads its settings once, when it starts. So the cluster has to exist before pytest runs."""

import os

VALKEY_URL = os.environ.get("VALKEY_URL", "redis://127.0.0.1:6379")

ROOT_URLCONF = "shop.urls"
DEBUG = True
