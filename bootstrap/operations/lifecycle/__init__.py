"""Creates, starts, stops, resets and deletes managed clusters."""
