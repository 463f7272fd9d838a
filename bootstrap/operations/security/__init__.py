"""Protects clusters with logins and certificates."""
