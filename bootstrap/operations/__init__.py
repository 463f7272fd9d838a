"""Contains the user-facing operations, grouped into packages by purpose. Most of them take a `Deployment`."""
