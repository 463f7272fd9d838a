"""Moves slots between primaries, atomically or key by key, and repairs open slots."""
