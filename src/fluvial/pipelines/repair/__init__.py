"""Repair: recomputes outdated results of any operator from the log (rules R90 to R97). Start reading at `protocol`."""
