"""The driver for the modes `standalone` and `sentinel`: one primary with its replicas and Sentinels.

Every module maintains two invariants:

1. This tool records a new primary before it changes a role, so the record on disk is correct even if the command is
   killed. Running Sentinels are then told of it. If they disagree, they are restarted from the record.
2. Every server except the recorded primary starts as a replica, so it never accepts a write or wipes another server.
"""
