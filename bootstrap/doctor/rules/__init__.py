"""The doctor's rules, all pure functions. Those in this directory apply in every mode; `diagnose.py` lists them all."""
