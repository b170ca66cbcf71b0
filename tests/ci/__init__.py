"""The stages of continuous integration, their order and their time limit. `python -m tests.ci` runs them."""
