"""Simulates a cluster as users run it: default settings, well-filled disks, lasting faults and an operator."""
