"""Finds the clusters and nodes that a user names, and asks them."""
