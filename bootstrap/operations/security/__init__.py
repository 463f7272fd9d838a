"""Secures clusters with authentication and TLS."""
