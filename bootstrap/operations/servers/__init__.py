"""Starts and stops the servers of a managed cluster without a loss of keys."""
