"""Observes a cluster without changing it."""
