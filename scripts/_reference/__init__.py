"""Generates the reference pages for all flags and all error codes. Run by scripts/reference."""
