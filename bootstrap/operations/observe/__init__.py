"""Looks at a cluster, and changes nothing."""
