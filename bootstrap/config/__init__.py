"""Reads the user's files, for the command line and the pytest plugin. The Python API reads none."""
