"""Restarts, configures, upgrades, breaks and heals the servers of a managed cluster."""
