"""Has the steps of commands that differ between modes. `base.py` defines them, and `dispatch.py` picks the driver."""
