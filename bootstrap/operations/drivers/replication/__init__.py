"""The driver for the modes `standalone` and `sentinel`: one primary with its replicas and Sentinels.

Two rules hold in every module:

1. This tool changes a role only while no Sentinel runs, and notes the new primary first. So it never competes with an
   election, and a command that is killed leaves the truth on disk.
2. A server that is not the noted primary starts as a replica. So it never accepts a write, and never empties another.
"""
