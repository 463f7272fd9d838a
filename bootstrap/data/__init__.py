"""Reads data files: RDB snapshots and command files."""
