"""Finds the commands of an application that would not work on a cluster, by following `MONITOR` on one server."""
