"""Contains the mode-specific steps of commands. `base.py` defines them, and `dispatch.py` selects the driver."""
