"""Knows what lasts in a cluster between two commands, and decides whether a change may begin."""
