"""The rules of the doctor, which are pure. Those in this directory apply in every mode; `diagnose.py` lists all."""
