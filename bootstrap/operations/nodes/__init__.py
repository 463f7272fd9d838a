"""Starts and stops nodes without a loss of data, in the same way in every mode."""
