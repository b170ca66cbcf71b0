"""The gate and the release set: their stages, their order and their time limit. `python -m tests.ci` runs them."""
