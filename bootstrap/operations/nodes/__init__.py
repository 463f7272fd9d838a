"""Starts and stops nodes without data loss. Shared by all modes."""
