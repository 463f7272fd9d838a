"""Tracks the pending state of a cluster between commands, and decides whether a change may run."""
