"""The rules for a primary with its replicas and Sentinels. `doctor.diagnose` applies them."""
