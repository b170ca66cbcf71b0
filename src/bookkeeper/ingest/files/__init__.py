"""Lists the source files, and finds out their order, their age and whether they are still written."""
