"""The write path: it sends entries to their bookies and handles failures and ensemble changes (spec client §5).

`sender` encodes and sends entries and counts their acknowledgements. `pipeline` handles failures and timeouts.
"""
