"""Resolves the clusters and nodes that a user refers to, and queries them."""
