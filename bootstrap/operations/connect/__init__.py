"""Connects users to a cluster: finds the node for a URL, and runs the commands of `cli`."""
