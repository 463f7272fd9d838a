"""Holds the things that users can do with a cluster, in packages by purpose. Most of them take a `Deployment`."""
