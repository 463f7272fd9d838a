"""The driver for cluster mode. `bootstrap.py` turns new servers into a cluster."""
