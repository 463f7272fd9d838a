"""Connects to nodes: credentials and URLs, the RESP connections of this package, and clients for applications."""
