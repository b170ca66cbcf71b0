"""Damages each real file of a bookie in turn, and checks what the bookie does next (spec safety BI-22)."""
