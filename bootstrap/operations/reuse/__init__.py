"""Keeps a cluster after a test run, and reuses it for the next one."""
