"""The APIs of forges, behind one interface."""
