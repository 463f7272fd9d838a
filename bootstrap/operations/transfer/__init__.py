"""Saves the data of a cluster, and loads data into one."""
