"""Django reads its settings once, when it starts. So the cluster has to exist before pytest runs."""

import os

# There is no default, which could lead the tests to a development cluster.
VALKEY_URL = os.environ["VALKEY_URL"]

ROOT_URLCONF = "shop.urls"
DEBUG = True
