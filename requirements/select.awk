# Prints the entries of a lock file whose packages are named in a list: awk -f select.awk NAMES LOCK
NR == FNR { names[$1]; next }
/^[a-z0-9]/ { split($1, requirement, "=="); is_selected = requirement[1] in names }
is_selected
