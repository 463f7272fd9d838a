"""Restarts, configures and upgrades the servers of a managed cluster, and injects and heals faults."""
